//! Alarms. While one is active, etcd rejects writes or all requests. Clients activate and disarm alarms, which are
//! stored under the key `n`. The module reports NOSPACE by itself while its quota is nearly used up, and that alarm
//! clears automatically. It never raises CORRUPT: Raftlet's own divergence check stops a node whose state differs.

use std::cell::Cell;

use prost::Message as _;
use raftlet_machine::guest::{Context, StoreView};

use crate::errors::{self, Failure};
use crate::history::Meta;
use crate::proto::pb::{self, AlarmAction, AlarmMember, AlarmType};
use crate::write::Kv;

const TABLE: &[u8] = b"n";
/// One part in this many of the quota is reserved for deletions.
const RESERVE: u64 = 16;

fn load(store: &StoreView) -> Vec<AlarmMember> {
    store.get(TABLE).and_then(|bytes| pb::AlarmResponse::decode(&*bytes).ok()).unwrap_or_default().alarms
}

/// Returns all alarms, including the module's own NOSPACE. That one names no member, because all stores are the same
/// size.
pub fn all(ctx: &Context, store: &StoreView) -> Vec<AlarmMember> {
    let mut all = load(store);
    let full = AlarmMember { member_id: 0, alarm: AlarmType::Nospace.into() };
    if is_full(ctx) && !all.contains(&full) {
        all.push(full);
    }
    all
}

/// Formats an alarm as etcd does in the errors of `Status`.
pub fn text(alarm: &AlarmMember) -> String {
    let member = if alarm.member_id == 0 { String::new() } else { format!("memberID:{} ", alarm.member_id) };
    let name = AlarmType::try_from(alarm.alarm).map_or("", |kind| kind.as_str_name());
    format!("{member}alarm:{name}")
}

/// Returns whether only the reserve is left. Deletions and compactions need it, because they first grow the history.
fn is_full(ctx: &Context) -> bool {
    thread_local! {
        /// Cached per log entry, so that the host is called once per batch.
        static CACHED: Cell<(u64, bool)> = const { Cell::new((0, false)) };
    }
    let (entry, is_full) = CACHED.get();
    if entry == ctx.log_index {
        return is_full;
    }
    let is_full = ctx.store_usage().is_some_and(|usage| usage.bytes >= usage.bytes_max - usage.bytes_max / RESERVE);
    CACHED.set((ctx.log_index, is_full));
    is_full
}

impl Meta {
    pub fn has(&self, alarm: AlarmType) -> bool {
        self.alarms & 1 << alarm as u8 != 0
    }

    /// Checked before keys are written or leases are granted.
    pub fn ensure_space(&self, ctx: &Context) -> Result<(), Failure> {
        if self.has(AlarmType::Nospace) || is_full(ctx) { Err(errors::NO_SPACE) } else { Ok(()) }
    }

    /// Checked before keys are read or changed.
    pub fn ensure_not_corrupt(&self) -> Result<(), Failure> {
        if self.has(AlarmType::Corrupt) { Err(errors::CORRUPT) } else { Ok(()) }
    }
}

impl Kv<'_> {
    /// `Alarm`: returns the requested alarms, or the one that was activated or disarmed.
    pub(crate) fn alarm(&mut self, request: &pb::AlarmRequest) -> Result<pb::AlarmResponse, Failure> {
        self.caller.ensure_authenticated()?;
        if request.action() == AlarmAction::Get {
            let mut alarms = all(self.ctx, self.store);
            alarms.retain(|alarm| request.alarm() == AlarmType::None || alarm.alarm == request.alarm);
            return Ok(pb::AlarmResponse { header: self.header(), alarms });
        }
        let mut all = load(self.store);
        let one = AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let is_known = all.contains(&one);
        let alarms = match request.action() {
            AlarmAction::Activate if request.alarm() != AlarmType::None => {
                all.extend((!is_known).then_some(one));
                vec![one]
            }
            AlarmAction::Deactivate if is_known => {
                all.retain(|alarm| *alarm != one);
                vec![one]
            }
            _ => Vec::new(),
        };
        self.caller.ensure_admin()?;
        self.meta.alarms = all.iter().fold(0, |kinds, alarm| kinds | 1 << alarm.alarm);
        self.store.set(TABLE, &pb::AlarmResponse { header: None, alarms: all }.encode_to_vec());
        Ok(pb::AlarmResponse { header: self.header(), alarms })
    }
}
