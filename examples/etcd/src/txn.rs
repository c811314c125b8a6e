//! Transactions. All validation and comparisons happen before the first write, so a transaction can't fail halfway.

use std::collections::BTreeSet;

use crate::errors::{self, Failure};
use crate::keys::{self, Keys, View};
use crate::proto::pb::{self, CompareResult, CompareTarget, Done, Expected, Op};
use crate::write::{Kv, check_put};

/// The maximum number of comparisons, or of operations in a branch.
const OPS_MAX: usize = 128;

impl Kv<'_> {
    /// The call `Txn`.
    pub(crate) fn txn(&mut self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Failure> {
        check(&request, OPS_MAX)?;
        self.meta.ensure_not_corrupt()?;
        let puts = [written(&request.success)?.0, written(&request.failure)?.0];
        if puts.iter().any(|keys| !keys.is_empty()) {
            self.meta.ensure_space(self.ctx)?;
        }
        self.caller.ensure_valid_token()?;
        self.may_txn(&request)?;
        let mut branches = Vec::new();
        choose(&self.view(), &request, &mut branches);
        self.check_branch(&request, &mut branches.iter())?;
        let reply = self.run(request, &mut branches.iter());
        Ok(pb::TxnResponse { header: self.header(), ..reply })
    }

    fn may_txn(&self, request: &pb::TxnRequest) -> Result<(), Failure> {
        for compare in &request.compare {
            self.caller.may_read(&compare.key, &compare.range_end)?;
        }
        for op in request.success.iter().chain(&request.failure) {
            match &op.op {
                Some(Op::RequestRange(range)) => self.caller.may_read(&range.key, &range.range_end)?,
                Some(Op::RequestPut(put)) => self.may_put(put)?,
                Some(Op::RequestDeleteRange(delete)) => self.may_delete(delete)?,
                Some(Op::RequestTxn(inner)) => self.may_txn(inner)?,
                None => {}
            }
        }
        Ok(())
    }

    fn check_branch<'b>(
        &self,
        request: &pb::TxnRequest,
        branches: &mut impl Iterator<Item = &'b bool>,
    ) -> Result<(), Failure> {
        let meta = self.meta;
        for op in branch(request, *branches.next().expect("`choose` went the same way")) {
            match &op.op {
                Some(Op::RequestRange(range)) if range.revision > meta.revision => return Err(errors::FUTURE_REVISION),
                Some(Op::RequestRange(range)) if range.revision != 0 && range.revision < meta.compacted => {
                    return Err(errors::COMPACTED);
                }
                Some(Op::RequestPut(put)) => drop(self.check_put_now(put)?),
                Some(Op::RequestTxn(inner)) => self.check_branch(inner, branches)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn run<'b>(&mut self, request: pb::TxnRequest, branches: &mut impl Iterator<Item = &'b bool>) -> pb::TxnResponse {
        let succeeded = *branches.next().expect("`choose` went the same way");
        let ops = if succeeded { request.success } else { request.failure };
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            let done = op.op.map(|op| match op {
                Op::RequestRange(range) => {
                    let reply = self.view().find(&range);
                    Done::ResponseRange(pb::RangeResponse { header: self.short_header(), ..reply })
                }
                Op::RequestPut(put) => {
                    let before = self.view().newest(&put.key);
                    let reply = self.write(put, before);
                    Done::ResponsePut(pb::PutResponse { header: self.short_header(), ..reply })
                }
                Op::RequestDeleteRange(delete) => {
                    let reply = self.remove_range(&delete);
                    Done::ResponseDeleteRange(pb::DeleteRangeResponse { header: self.short_header(), ..reply })
                }
                // As etcd has it: not even the revision.
                Op::RequestTxn(inner) => {
                    let header = Some(pb::ResponseHeader::default());
                    Done::ResponseTxn(pb::TxnResponse { header, ..self.run(inner, branches) })
                }
            });
            responses.push(pb::ResponseOp { done });
        }
        pb::TxnResponse { header: None, succeeded, responses }
    }

    /// Responses nested in a transaction have only the revision in their header.
    fn short_header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.view().meta.revision, ..Default::default() })
    }
}

fn branch(request: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

/// Evaluates all comparisons first, including those of nested transactions.
fn choose(view: &View, request: &pb::TxnRequest, branches: &mut Vec<bool>) {
    let holds = request.compare.iter().all(|compare| holds(view, compare));
    branches.push(holds);
    for op in branch(request, holds) {
        if let Some(Op::RequestTxn(inner)) = &op.op {
            choose(view, inner, branches);
        }
    }
}

/// Returns whether a comparison holds for all keys in the range. A missing key has zero revisions and version, and
/// fails every comparison of its value.
fn holds(view: &View, compare: &pb::Compare) -> bool {
    let satisfies = |kv: &pb::KeyValue| {
        let order = order(kv, compare);
        match compare.result() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
        }
    };
    let wants_value = compare.target() == CompareTarget::Value;
    let (mut is_empty, mut all_satisfy) = (true, true);
    view.pointers(b'k', &Keys::of(&compare.key, &compare.range_end), |key, pointer| {
        is_empty = false;
        all_satisfy = satisfies(&if wants_value {
            view.version(pointer.at).expect("it is the newest").pair()
        } else {
            pointer.without_value(key)
        });
        all_satisfy
    });
    if is_empty { !wants_value && satisfies(&pb::KeyValue::default()) } else { all_satisfy }
}

fn order(kv: &pb::KeyValue, compare: &pb::Compare) -> std::cmp::Ordering {
    let (actual, expected) = match (compare.target(), &compare.expected) {
        (CompareTarget::Value, Some(Expected::Value(value))) => return kv.value.cmp(value),
        (CompareTarget::Value, _) => return kv.value.as_slice().cmp(&[]),
        (CompareTarget::Version, Some(Expected::Version(number))) => (kv.version, *number),
        (CompareTarget::Create, Some(Expected::CreateRevision(number))) => (kv.create_revision, *number),
        (CompareTarget::Mod, Some(Expected::ModRevision(number))) => (kv.mod_revision, *number),
        (CompareTarget::Lease, Some(Expected::Lease(number))) => (kv.lease, *number),
        // Without a number, or with one for something else: zero.
        (CompareTarget::Version, _) => (kv.version, 0),
        (CompareTarget::Create, _) => (kv.create_revision, 0),
        (CompareTarget::Mod, _) => (kv.mod_revision, 0),
        (CompareTarget::Lease, _) => (kv.lease, 0),
    };
    actual.cmp(&expected)
}

/// The longest of the three lists counts against the limit, and nested transactions get the remainder.
fn check(request: &pb::TxnRequest, ops_max: usize) -> Result<(), Failure> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = ops_max.checked_sub(ops).ok_or(errors::TOO_MANY_OPS)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(errors::EMPTY_KEY);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.op {
            Some(Op::RequestRange(range)) => keys::check(range)?,
            Some(Op::RequestPut(put)) => check_put(put)?,
            Some(Op::RequestDeleteRange(delete)) if delete.key.is_empty() => return Err(errors::EMPTY_KEY),
            Some(Op::RequestDeleteRange(_)) => {}
            Some(Op::RequestTxn(inner)) => check(inner, left)?,
            None => return Err(errors::KEY_NOT_FOUND),
        }
    }
    Ok(())
}

type Written = (BTreeSet<Vec<u8>>, Vec<Keys>);

/// A transaction may write each key only once. Like etcd, this check ignores deletions of open-ended ranges.
fn written(ops: &[pb::RequestOp]) -> Result<Written, Failure> {
    let (mut puts, mut deletes) = (BTreeSet::new(), Vec::new());
    let is_deleted = |deletes: &[Keys], key: &[u8]| deletes.iter().any(|keys| keys.contains(key));
    for op in ops {
        if let Some(Op::RequestDeleteRange(delete)) = &op.op
            && delete.range_end != [0]
        {
            deletes.push(Keys::of(&delete.key, &delete.range_end));
        }
    }
    for op in ops {
        let Some(Op::RequestTxn(inner)) = &op.op else { continue };
        let (one, other) = (written(&inner.success)?, written(&inner.failure)?);
        if one.0.iter().chain(&other.0).any(|key| puts.contains(key) || is_deleted(&deletes, key)) {
            return Err(errors::DUPLICATE_KEY);
        }
        // Only one of the two branches is run.
        puts.extend(one.0);
        puts.extend(other.0);
        deletes.extend(one.1);
        deletes.extend(other.1);
    }
    for op in ops {
        let Some(Op::RequestPut(put)) = &op.op else { continue };
        if is_deleted(&deletes, &put.key) || !puts.insert(put.key.clone()) {
            return Err(errors::DUPLICATE_KEY);
        }
    }
    Ok((puts, deletes))
}
