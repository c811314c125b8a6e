//! The per-instance host state, and the fuel prices and limits of host functions. Host work is charged before it is
//! done, so a command that is out of fuel can't cause any. The bindings are in `component.rs`, and failures are
//! classified in `fault.rs`.

use std::sync::Arc;

use wasmtime::UpdateDeadline;
use wasmtime::component::{ComponentType, Lift, Lower};
use wasmtime::{ResourceLimiter, StoreContextMut, Trap};

use crate::quota::Quota;
use raftlet_budget::Job;
use raftlet_program::schedule::RESERVED;
use raftlet_program::{CommandStore, Context, KeyRange, Limits, ReadStore, Settings};

use super::error::TABLE_ELEMENTS_MAX;
use super::fault::{HostError, contract_violation};
use super::secrets::SecretSource;
use super::sql_session::Session;

/// The base price of a host call. All prices affect responses: if you change one, increase `SETTINGS_VERSION` in
/// `config.rs`.
pub(super) const FUEL_CALL: u64 = 100;
/// For each byte of a key, value or message that is passed, in addition to the guest's own copies.
pub(super) const FUEL_BYTE: u64 = 1;
/// For each key looked up.
pub(super) const FUEL_KEY: u64 = 100;
/// For each entry that a scan returns, which takes two allocations in the guest.
pub(super) const FUEL_ENTRY: u64 = 300;
/// For counting the keys in a range. The work depends on the tree's height, not on the size of the range.
pub(super) const FUEL_COUNT: u64 = 500;
/// For each key set or deleted: a path in the map is copied.
pub(super) const FUEL_WRITE: u64 = 1_000;
/// For each log message: a line in every node's log.
pub(super) const FUEL_MESSAGE: u64 = 10_000;

/// Maximum bytes that a guest can pass in one call. Keys and values have their own, lower limits.
const CALL_BYTES_MAX: u64 = 1 << 30;

/// Longer log messages are truncated.
pub(super) const MESSAGE_BYTES_MAX: usize = 4 << 10;

const CLOSED: &str = "the store was used in describe";

/// Host data of one instance.
pub(super) struct HostState {
    pub backing: Backing,
    pub limits: Limits,
    pub meter: Meter,
    pub settings: Arc<Settings>,
    pub secrets: SecretSource,
    pub quota: Quota,
    pub sql: Session<HostState>,
    /// Whether the module can read `raftlet:sizes`.
    pub exposes_sizes: bool,
    /// Whether the module may end a request with `raftlet:not-ready`.
    pub allows_not_ready: bool,
    /// Total size of the instance's memories.
    pub memory_bytes: u64,
    /// The last error that the module logged, which is usually a panic message.
    pub last_error: Option<String>,
}

/// What is behind the `store` import.
pub(super) enum Backing {
    Command(Box<dyn CommandStore>),
    Query(Box<dyn ReadStore>),
    /// `describe` has no store.
    Closed,
}

/// Tracks the current command and its fuel.
pub(super) struct Meter {
    /// The positions for which the module must call `begin`, in order.
    pub run: Vec<u32>,
    /// How many of them have begun.
    pub begun: usize,
    /// The batch's remaining fuel. A command that begins gets its full `fuel_per_command`, even if less is left.
    pub budget: u64,
    /// Whether `begin` has told the module that the batch is out of fuel.
    pub is_exhausted: bool,
    /// Fuel of the current command.
    allotted: u64,
    /// The wasmtime store's fuel when it was last set.
    given: u64,
    /// All fuel consumed, including work outside commands.
    pub used: u64,
    /// The current command's key accesses.
    keys: u64,
}

#[derive(ComponentType, Lift, Debug, Clone, Copy, PartialEq, Eq)]
#[component(enum)]
#[repr(u8)]
#[expect(dead_code, reason = "made by Lift, out of a discriminant")]
pub(super) enum Level {
    #[component(name = "error")]
    Error,
    #[component(name = "warn")]
    Warn,
    #[component(name = "info")]
    Info,
    #[component(name = "debug")]
    Debug,
}

#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub(super) struct WasmContext {
    #[component(name = "log-index")]
    log_index: u64,
    term: u64,
    #[component(name = "time-ms")]
    time_ms: u64,
    #[component(name = "leading-since-ms")]
    leading_since_ms: u64,
    #[component(name = "first-command")]
    first_command: u64,
    pub seed: u64,
}

impl From<&Context> for WasmContext {
    fn from(context: &Context) -> Self {
        let Context { log_index, term, time_ms, leading_since_ms, first_command, seed, .. } = *context;
        WasmContext { log_index, term, time_ms, leading_since_ms, first_command, seed }
    }
}

impl HostState {
    pub(super) fn new(backing: Backing, limits: Limits, settings: Arc<Settings>, run: Vec<u32>, budget: u64) -> Self {
        let secrets = SecretSource::new(None, None);
        let meter = Meter {
            run,
            begun: 0,
            budget,
            is_exhausted: false,
            allotted: 0,
            given: limits.fuel_frame,
            used: 0,
            keys: 0,
        };
        HostState {
            backing,
            limits,
            meter,
            settings,
            secrets,
            quota: Quota::default(),
            sql: Session::new(None, 0),
            exposes_sizes: false,
            allows_not_ready: false,
            memory_bytes: 0,
            last_error: None,
        }
    }

    /// Checks the quota after a command.
    pub(super) fn check_quota(&self) -> Result<(), HostError> {
        match &self.backing {
            Backing::Command(store) if self.meter.begun > 0 => self.quota.check(store.bytes(), self.meter.position()),
            _ => Ok(()),
        }
    }

    /// Checks after each write that the command's writes still fit in memory.
    pub(super) fn check_growth(&self) -> Result<(), HostError> {
        match (&self.backing, self.quota.growth_max) {
            (Backing::Command(store), Some(max)) if store.growth() - self.quota.growth_before > max => {
                self.check_quota()?;
                Err(HostError::Contract(format!("its writes need more than {max} bytes of memory (memory_bytes_max)")))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_write(&self) -> Result<(), HostError> {
        let reason = match &self.backing {
            // The write would belong to no command, so no failure would roll it back.
            Backing::Command(_) if self.meter.begun == 0 => "the store was written before begin was called",
            Backing::Command(_) => return Ok(()),
            Backing::Query(_) => "a query tried to write to the store",
            Backing::Closed => CLOSED,
        };
        Err(HostError::Contract(reason.into()))
    }

    pub(super) fn writer(&mut self) -> Result<&mut dyn CommandStore, HostError> {
        self.check_write()?;
        self.backing.writer()
    }
}

impl Backing {
    /// Whether the batch has written so much that its remaining commands must wait for the next one.
    pub(super) fn has_grown(&self, growth_max: Option<i64>) -> bool {
        matches!((self, growth_max), (Backing::Command(store), Some(max)) if store.growth() >= max)
    }

    pub(super) fn reader(&self) -> Result<&dyn ReadStore, HostError> {
        match self {
            Backing::Command(store) => Ok(&**store),
            Backing::Query(store) => Ok(&**store),
            Backing::Closed => Err(HostError::Contract(CLOSED.into())),
        }
    }

    /// Doesn't check that `begin` was called: [`HostState::check_write`] does.
    pub(super) fn writer(&mut self) -> Result<&mut dyn CommandStore, HostError> {
        match self {
            Backing::Command(store) => Ok(&mut **store),
            Backing::Query(_) | Backing::Closed => Err(HostError::Contract(CLOSED.into())),
        }
    }
}

/// Growth beyond `memory_bytes_max` fails the command. Below it, growth can only fail because of the module's declared
/// maximum, or as a local fault.
impl ResourceLimiter for HostState {
    fn memory_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> wasmtime::Result<bool> {
        let memory_bytes = self.memory_bytes + (desired - current) as u64;
        if memory_bytes > self.limits.memory_bytes_max {
            return Err(HostError::Memory.into());
        }
        let may_grow = maximum.is_none_or(|maximum| desired <= maximum);
        if may_grow {
            self.memory_bytes = memory_bytes;
        }
        Ok(may_grow)
    }

    fn memory_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        // This is the only failure that wasmtime reports without calling `memory_growing` first. It is deterministic,
        // and `memory.grow` returns -1.
        if error.to_string().contains("exceeds memory type's limits") {
            return Ok(());
        }
        Err(HostError::AllocationFailed(format!("{error:#}")).into())
    }

    fn table_growing(&mut self, _current: usize, desired: usize, maximum: Option<usize>) -> wasmtime::Result<bool> {
        Ok(desired <= TABLE_ELEMENTS_MAX && maximum.is_none_or(|maximum| desired <= maximum))
    }

    fn table_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        Err(HostError::AllocationFailed(format!("{error:#}")).into())
    }
}

impl Meter {
    /// The meter for a migration step, which counts as one command that has already begun.
    pub(super) fn begun(fuel: u64) -> Self {
        Meter {
            run: vec![0],
            begun: 1,
            budget: fuel,
            is_exhausted: false,
            allotted: fuel,
            given: fuel,
            used: 0,
            keys: 0,
        }
    }

    /// The position of the current command, or 0 before the first one.
    pub(super) fn position(&self) -> u32 {
        self.begun.checked_sub(1).map_or(0, |at| self.run[at])
    }

    /// Whether the last command has needed the fuel for serializing the responses, which only the last one gets.
    pub(super) fn has_overdrawn(&self, left: u64) -> bool {
        !self.is_exhausted && self.given.saturating_sub(left) > self.allotted
    }

    /// Takes what the current command used off the budget. `left` is the fuel that remains.
    pub(super) fn settle(&mut self, left: u64) {
        let used = self.given.saturating_sub(left);
        self.budget = self.budget.saturating_sub(used.min(self.allotted));
        self.used += used;
        (self.allotted, self.given) = (0, left);
    }

    /// Starts the next command and returns its fuel. `left` is the fuel that the previous one didn't use.
    fn begin(&mut self, position: u32, left: u64, limits: &Limits) -> Result<u64, HostError> {
        if self.is_exhausted || self.run.get(self.begun) != Some(&position) {
            return Err(HostError::Begin);
        }
        self.settle(left);
        self.is_exhausted = self.budget == 0;
        if !self.is_exhausted {
            (self.begun, self.keys) = (self.begun + 1, 0);
            self.allotted = limits.fuel_per_command;
        }
        // The last command also gets the fuel for serializing all responses.
        let is_last = self.is_exhausted || self.begun == self.run.len();
        self.given = self.allotted + if is_last { limits.fuel_frame } else { 0 };
        Ok(self.given)
    }
}

/// Maximum bytes that wasmtime copies out of a guest in one call. The module's own limits are lower; this one only
/// protects the node's memory.
pub(super) fn call_bytes(limits: &Limits) -> usize {
    CALL_BYTES_MAX.min(limits.memory_bytes_max.saturating_mul(2)) as usize
}

/// An epoch deadline that is never reached.
const NEVER: u64 = u64::MAX / 2;

/// Installs the limiter, the deadline and the initial fuel. Call it before anything runs in the store.
pub(super) fn configure_store(store: &mut wasmtime::Store<HostState>) -> wasmtime::Result<()> {
    store.limiter(|state| state);
    store.set_epoch_deadline(NEVER);
    if Job::is_running() {
        store.set_epoch_deadline(0);
        store.epoch_deadline_callback(|_| {
            Ok(Job::check().map(|()| UpdateDeadline::Continue(1)).map_err(HostError::Canceled)?)
        });
    }
    let limits = store.data().limits;
    store.set_hostcall_fuel(call_bytes(&limits));
    store.set_fuel(limits.fuel_frame)
}

pub(super) type Caller<'a> = StoreContextMut<'a, HostState>;

/// Charges fuel, and traps if there isn't enough.
pub(super) fn charge(caller: &mut Caller<'_>, fuel: u64) -> wasmtime::Result<()> {
    let left = caller.get_fuel()?.checked_sub(fuel);
    set_remaining_fuel(caller, left.unwrap_or(0), left.is_none())
}

pub(super) fn charge_bytes(caller: &mut Caller<'_>, base: u64, bytes: usize) -> wasmtime::Result<()> {
    charge(caller, price_of_bytes(base, bytes))
}

fn price_of_bytes(base: u64, bytes: usize) -> u64 {
    base.saturating_add(FUEL_BYTE.saturating_mul(bytes as u64))
}

/// Sets the fuel that remains after host work, or traps if `out_of_fuel`.
pub(super) fn set_remaining_fuel(caller: &mut Caller<'_>, left: u64, out_of_fuel: bool) -> wasmtime::Result<()> {
    caller.set_fuel(if out_of_fuel { 0 } else { left })?;
    if out_of_fuel { Err(Trap::OutOfFuel.into()) } else { Ok(()) }
}

pub(super) fn check(what: &str, len: usize, max: u32) -> Result<(), HostError> {
    if len > max as usize {
        return Err(HostError::Contract(format!("a {what} has {len} bytes, {max} are allowed")));
    }
    Ok(())
}

pub(super) fn check_key(key: &[u8]) -> Result<(), HostError> {
    if *key < RESERVED[..] {
        Ok(())
    } else {
        Err(contract_violation("keys that begin with eight bytes 0xff are the host's"))
    }
}

/// Counts key accesses against `keys_per_command_max`.
pub(super) fn count_keys(caller: &mut Caller<'_>, keys: u64) -> Result<(), HostError> {
    let HostState { meter, limits, .. } = caller.data_mut();
    meter.keys += keys;
    if meter.keys > limits.keys_per_command_max {
        let max = limits.keys_per_command_max;
        return Err(HostError::Contract(format!("the command has used more than {max} keys (keys_per_command_max)")));
    }
    Ok(())
}

/// Key and value.
pub(super) type Pair<'a> = (&'a [u8], &'a [u8]);

/// Limits on the result of one scan.
pub(super) struct Bounds {
    pub entries: u32,
    /// Bytes of keys and values together.
    pub bytes: u32,
    /// Each value is truncated to this many bytes.
    pub head_bytes: u32,
}

/// Collects the entries of a scan, and charges for each as it is visited. Also returns whether the fuel ran out.
pub(super) fn collect_scan<'a>(
    store: &'a dyn ReadStore,
    range: KeyRange<'a>,
    bounds: &Bounds,
    fuel: &mut u64,
) -> (Vec<Pair<'a>>, bool) {
    let mut entries = Vec::new();
    let mut bytes = 0_u64;
    for (key, value) in store.scan(range).take(bounds.entries as usize) {
        let value = &value[..value.len().min(bounds.head_bytes as usize)];
        let size = (key.len() + value.len()) as u64;
        bytes += size;
        if bytes > u64::from(bounds.bytes) && !entries.is_empty() {
            break;
        }
        match fuel.checked_sub(FUEL_ENTRY + FUEL_BYTE * size) {
            Some(left) => *fuel = left,
            None => return (entries, true),
        }
        entries.push((key, value));
    }
    (entries, false)
}

/// Prices a range deletion. Returns the number of keys, the remaining fuel, and whether the fuel ran out. It visits at
/// most one key more than the fuel pays for.
pub(super) fn delete_range_cost(store: &dyn ReadStore, range: KeyRange<'_>, fuel: u64) -> (u64, u64, bool) {
    let price = FUEL_KEY + FUEL_WRITE;
    let affordable = fuel / price;
    let wanted = store.scan(range).take(affordable as usize + 1).count() as u64;
    (wanted, fuel.saturating_sub(wanted * price), wanted > affordable)
}

pub(super) fn begin(mut caller: Caller<'_>, (position,): (u32,)) -> wasmtime::Result<(bool,)> {
    let left = caller.get_fuel()?;
    let state = caller.data_mut();
    state.check_quota()?;
    state.last_error = None;
    if state.meter.begun > 0 && state.backing.has_grown(state.quota.growth_max) {
        state.meter.budget = 0;
    }
    let fuel = state.meter.begin(position, left, &state.limits)?;
    let is_exhausted = state.meter.is_exhausted;
    match &mut state.backing {
        Backing::Command(store) if !is_exhausted => {
            store.begin();
            state.quota.begin(&**store);
        }
        Backing::Query(store) if !is_exhausted => store.begin_query(position),
        _ => {}
    }
    // The new command pays for this call.
    let left = fuel.checked_sub(FUEL_CALL);
    set_remaining_fuel(&mut caller, left.unwrap_or(0), left.is_none())?;
    Ok((!is_exhausted,))
}

pub(super) fn rollback(mut caller: Caller<'_>, (): ()) -> wasmtime::Result<()> {
    charge(&mut caller, FUEL_CALL + FUEL_WRITE)?;
    caller.data_mut().writer()?.rollback();
    caller.data_mut().sql.reset();
    Ok(())
}

/// Writes a module's message to the node's log, as one line without control characters.
pub(super) fn log(mut caller: Caller<'_>, level: Level, message: &str) {
    let message = message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].replace(char::is_control, " ");
    match level {
        Level::Error => {
            // Logged as a warning, because the error level is for the node's own problems, which need an operator.
            tracing::warn!(target: "module", "error: {message}");
            caller.data_mut().last_error = Some(message);
        }
        Level::Warn => tracing::warn!(target: "module", "{message}"),
        Level::Info => tracing::info!(target: "module", "{message}"),
        Level::Debug => tracing::debug!(target: "module", "{message}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_covers_all_memories_of_module() {
        let limits = Limits { memory_bytes_max: 8 << 20, ..Limits::default() };
        let mut state = HostState::new(Backing::Closed, limits, Arc::default(), Vec::new(), 0);
        assert!(state.memory_growing(0, 4 << 20, None).unwrap());
        assert!(!state.memory_growing(4 << 20, 5 << 20, Some(4 << 20)).unwrap(), "its own maximum");
        assert!(state.memory_growing(0, 3 << 20, None).unwrap(), "another one");
        assert!(state.memory_growing(3 << 20, 4 << 20, None).unwrap());
        assert!(state.memory_growing(4 << 20, (4 << 20) + 1, None).is_err());
    }
}
