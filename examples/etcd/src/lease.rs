//! Leases. The store key `l` + id holds the granted TTL and the expiry time; `a` + id + key marks an attached key. A
//! keep-alive only updates the lease's record. The scheduled expiry request checks that record, and reschedules itself
//! if the lease was renewed.

use raftlet_machine::guest::{Context, KeyRange, Store, StoreView};

use crate::errors::{self, Failure};
use crate::history::Meta;
use crate::keys::{PAGE_BYTES, View};
use crate::proto::pb;
use crate::schedule_at;
use crate::write::Kv;

/// The path of the scheduled request that expires a lease, followed by its id.
pub const PATH: &str = "/lease/";
/// The minimum TTL, as in etcd with its default configuration.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;
const PAGE: u32 = 10_000;
/// The number of a lease's keys that one step deletes. More could exceed a command's fuel.
const KEYS_PER_STEP: u32 = 10_000;

struct Lease {
    ttl: i64,
    end_ms: u64,
}

fn stored(id: i64) -> [u8; 9] {
    let mut key = [b'l'; 9];
    key[1..].copy_from_slice(&id.to_be_bytes());
    key
}

fn attached(id: i64) -> [u8; 9] {
    let mut key = stored(id);
    key[0] = b'a';
    key
}

impl Lease {
    fn load(store: &StoreView, id: i64) -> Option<Lease> {
        store.get(&stored(id)).map(|bytes| Lease::read(&bytes))
    }

    fn read(bytes: &[u8]) -> Lease {
        let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        Lease { ttl: number(0) as i64, end_ms: number(8) }
    }

    fn save(&self, store: &mut Store, id: i64) {
        store.set(&stored(id), [self.ttl as u64, self.end_ms].map(u64::to_le_bytes).as_flattened());
    }

    /// The expiry time. The TTL restarts after an election or an import, because the lease couldn't be renewed
    /// meanwhile.
    fn end_ms(&self, ctx: &Context, meta: &Meta) -> u64 {
        let opened_ms = if meta.importing { ctx.time_ms } else { meta.opened_ms };
        self.end_ms.max(ctx.leading_since_ms.max(opened_ms) + self.ttl as u64 * 1_000)
    }
}

pub fn exists(store: &StoreView, id: i64) -> bool {
    store.get(&stored(id)).is_some()
}

/// Returns all leases with their granted TTLs.
pub fn all(store: &StoreView) -> Vec<(i64, i64)> {
    load_all(store).into_iter().map(|(id, lease)| (id, lease.ttl)).collect()
}

fn load_all(store: &StoreView) -> Vec<(i64, Lease)> {
    let (mut leases, mut range) = (Vec::new(), KeyRange::prefix(b"l"));
    loop {
        let page = store.scan(&range, PAGE, PAGE_BYTES);
        let Some(last) = page.last() else { return leases };
        range = range.after(&last.key);
        let id = |key: &[u8]| i64::from_be_bytes(key[1..9].try_into().expect("eight bytes"));
        leases.extend(page.iter().map(|entry| (id(&entry.key), Lease::read(&entry.value))));
    }
}

/// Returns the keys that are attached to a lease, in order.
fn keys(store: &StoreView, id: i64) -> Vec<Vec<u8>> {
    let (mut keys, mut range) = (Vec::new(), KeyRange::prefix(&attached(id)));
    loop {
        let page = store.scan(&range, PAGE, PAGE_BYTES);
        let Some(last) = page.last() else { return keys };
        range = range.after(&last.key);
        keys.extend(page.into_iter().map(|entry| entry.key[9..].to_vec()));
    }
}

/// Revoking or renewing a lease requires write permission for its keys.
pub fn may_change(kv: &Kv, id: i64) -> Result<(), Failure> {
    if kv.caller.has_root_permissions() {
        return Ok(());
    }
    keys(kv.store, id).iter().try_for_each(|key| kv.caller.may_write(key, b""))
}

/// Imports a lease. A TTL of zero means that it has expired in the source cluster; its keys are deleted separately.
pub fn import(kv: &mut Kv, id: i64, ttl: i64) {
    if ttl <= 0 {
        kv.store.delete(&stored(id));
        return;
    }
    let ttl = ttl.min(TTL_MAX);
    Lease { ttl, end_ms: 0 }.save(kv.store, id);
    schedule_at(kv.ctx, kv.store, kv.ctx.time_ms + ttl as u64 * 1_000, &format!("{PATH}{id}"));
}

/// Moves a key from the lease `old` to `new`. 0 means no lease.
pub fn attach(store: &mut Store, key: &[u8], old: i64, new: i64) {
    if old != 0 {
        store.delete(&[&attached(old), key].concat());
    }
    if new != 0 {
        store.set(&[&attached(new), key].concat(), b"");
    }
}

impl Kv<'_> {
    pub(crate) fn lease_grant(&mut self, request: &pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Failure> {
        self.caller.ensure_authenticated()?;
        self.meta.ensure_space(self.ctx)?;
        if request.ttl > TTL_MAX {
            return Err(errors::TTL_TOO_LARGE);
        }
        let id = if request.id == 0 { (self.ctx.seed >> 1) as i64 } else { request.id };
        if exists(self.store, id) {
            return Err(errors::LEASE_EXISTS);
        }
        let ttl = request.ttl.max(TTL_MIN);
        let lease = Lease { ttl, end_ms: self.ctx.time_ms + ttl as u64 * 1_000 };
        lease.save(self.store, id);
        schedule_at(self.ctx, self.store, lease.end_ms, &format!("{PATH}{id}"));
        Ok(pb::LeaseGrantResponse { header: self.header(), id, ttl, error: String::new() })
    }

    pub(crate) fn lease_keep_alive(
        &mut self,
        request: &pb::LeaseKeepAliveRequest,
    ) -> Result<pb::LeaseKeepAliveResponse, Failure> {
        let id = request.id;
        self.caller.ensure_authenticated()?;
        may_change(self, id)?;
        let mut ttl = 0;
        if let Some(mut lease) = Lease::load(self.store, id) {
            if self.ctx.time_ms >= lease.end_ms(self.ctx, &self.meta) {
                // Its time was over before this came.
                self.end_lease(id);
            } else {
                ttl = lease.ttl;
                lease.end_ms = self.ctx.time_ms + lease.ttl as u64 * 1_000;
                lease.save(self.store, id);
            }
        }
        Ok(pb::LeaseKeepAliveResponse { header: self.header(), id, ttl })
    }

    pub(crate) fn lease_revoke(&mut self, request: &pb::LeaseRevokeRequest) -> Result<pb::PlainResponse, Failure> {
        self.caller.ensure_authenticated()?;
        may_change(self, request.id)?;
        if !exists(self.store, request.id) {
            return Err(errors::LEASE_NOT_FOUND);
        }
        self.end_lease(request.id);
        Ok(self.plain())
    }

    /// Deletes the lease's keys in one revision, unless there are very many.
    fn end_lease(&mut self, id: i64) {
        let all = KeyRange::prefix(&attached(id));
        for entry in self.store.scan(&all, KEYS_PER_STEP, PAGE_BYTES) {
            let key = &entry.key[9..];
            let before = self.view().newest(key).expect("keys leave their lease when they are deleted");
            self.remove(key, &before);
        }
        if self.store.count(&all) == 0 {
            self.store.delete(&stored(id));
        } else {
            Lease { ttl: 0, end_ms: 0 }.save(self.store, id);
            schedule_at(self.ctx, self.store, self.ctx.time_ms, &format!("{PATH}{id}"));
        }
    }

    /// Handles the scheduled expiry. The lease may have been renewed since.
    pub(crate) fn lease_due(&mut self, id: i64) {
        let Some(lease) = Lease::load(self.store, id) else { return };
        if self.ctx.time_ms < lease.end_ms(self.ctx, &self.meta) {
            schedule_at(self.ctx, self.store, lease.end_ms(self.ctx, &self.meta), &format!("{PATH}{id}"));
        } else {
            self.end_lease(id);
        }
    }
}

impl View<'_> {
    pub fn lease_time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Failure> {
        self.caller.ensure_authenticated()?;
        let (header, id) = (self.header(), request.id);
        let Some(lease) = Lease::load(self.store, id) else {
            return Ok(pb::LeaseTimeToLiveResponse { header, id, ttl: -1, granted_ttl: 0, keys: Vec::new() });
        };
        let keys = if request.keys { keys(self.store, id) } else { Vec::new() };
        keys.iter().try_for_each(|key| self.caller.may_read(key, b""))?;
        // Some time has always passed since it was granted.
        let ttl = (lease.end_ms(self.ctx, &self.meta).saturating_sub(self.ctx.time_ms + 1) / 1_000) as i64;
        Ok(pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: lease.ttl, keys })
    }

    pub fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, Failure> {
        self.caller.ensure_authenticated()?;
        let leases = load_all(self.store).into_iter().map(|(id, lease)| (lease.end_ms(self.ctx, &self.meta), id));
        let mut leases: Vec<_> = leases.collect();
        // As etcd has it: the one that ends first comes first.
        leases.sort_unstable();
        let leases: Vec<_> = leases.into_iter().map(|(_, id)| pb::LeaseStatus { id }).collect();
        if !self.caller.has_root_permissions() {
            let mut keys = leases.iter().flat_map(|lease| keys(self.store, lease.id));
            keys.try_for_each(|key| self.caller.may_read(&key, b""))?;
        }
        Ok(pb::LeaseLeasesResponse { header: self.header(), leases })
    }
}
