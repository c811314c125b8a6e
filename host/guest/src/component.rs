//! The component model bindings: links a component, calls its exports, and implements its imports. The imports charge
//! the fuel prices and enforce the limits that `host.rs` defines.

use std::mem;
use std::sync::Arc;

use raftlet_contract::sql::wire::Migration;
use raftlet_contract::{Header, Method, Replies, Reply, Request};
use wasmtime::component::types::ComponentItem;
use wasmtime::component::{
    Component, ComponentExportIndex, ComponentType, InstancePre, Lift, Linker, Lower, WasmList, WasmStr,
};
use wasmtime::{Engine, Store};

use raftlet_program::schedule::{self, RESERVED, ScheduledRequest};
use raftlet_program::{
    CommandStore, Context, Description, KeyRange, Limits, LocalFault, MigrationStepResult, Order, Route, Settings,
    ValidBatch,
};

use super::crypto;
use super::error::ModuleError;
use super::fault::{HostError, contract_violation, normalize_call_error, translate_depth_error};
use super::host::{
    self, Backing, Bounds, Caller, FUEL_CALL, FUEL_COUNT, FUEL_KEY, FUEL_MESSAGE, FUEL_WRITE, HostState, Level,
    WasmContext,
};
use super::interfaces::{LOG, SCHEDULE, SETTINGS, STORE, TEXT};
use super::optional_exports::Exports;
use super::secrets;
use super::sql::{self, Sqlite};

/// The inputs that all attempts at a batch share.
pub(super) struct Job<'a> {
    pub context: &'a Context,
    pub batch: ValidBatch<'a>,
    /// How many commands the batch has.
    pub count: usize,
    pub limits: Limits,
    pub settings: &'a Arc<Settings>,
}

/// The export `apply` or `query` of a linked component, ready to be instantiated.
pub(super) struct EntryPoint {
    pre: InstancePre<HostState>,
    export: ComponentExportIndex,
    /// Whether the module must call `begin`: not in queries.
    pub(super) begin_required: bool,
    /// Whether the module implements the world `typed`, which takes records instead of an archive.
    is_typed: bool,
    /// Whether the module is instrumented to count its call depth.
    counts_depth: bool,
    /// If the module imports `sql`.
    pub(super) sqlite: Option<Arc<Sqlite>>,
}

/// The parameters of `apply` and `query` in each of the two worlds.
type ArchiveParams<'a> = (WasmContext, &'a [u8], &'a [u32]);
type RecordParams<'a> = (WasmContext, &'a [WasmRequest<'a>]);

#[derive(ComponentType, Lower)]
#[component(record)]
struct WasmRequest<'a> {
    position: u32,
    method: &'a str,
    path: &'a str,
    query: &'a str,
    headers: Vec<(&'a str, String)>,
    body: &'a [u8],
}

#[derive(ComponentType, Lift)]
#[component(record)]
struct WasmReply {
    status: u16,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
}

#[derive(ComponentType, Lift)]
#[component(record)]
struct ScanRange {
    start: Option<WasmList<u8>>,
    end: Option<WasmList<u8>>,
    order: WasmOrder,
}

#[derive(ComponentType, Lift, Clone, Copy)]
#[component(enum)]
#[repr(u8)]
#[expect(dead_code, reason = "made by Lift, out of a discriminant")]
enum WasmOrder {
    #[component(name = "ascending")]
    Ascending,
    #[component(name = "descending")]
    Descending,
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct WasmEntry {
    key: Vec<u8>,
    value: Vec<u8>,
}

/// `describe` encodes other declarations as routes with special methods. This one declares a pre-replication hook.
const HOOK: &str = "BEFORE";
/// Declares a limit that the module needs.
const LIMIT: &str = "LIMIT";
/// Maps one of the host's error or metric names to the module's own.
const WORD: &str = "WORD";
/// Has the text of a SQL migration.
const MIGRATION: &str = "MIGRATION";

/// What `describe` returns.
#[derive(ComponentType, Lift)]
#[component(record)]
struct WasmDescription {
    name: String,
    version: String,
    schema: u32,
    routes: Vec<WasmRoute>,
    #[component(name = "request-headers")]
    request_headers: Vec<String>,
}

#[derive(ComponentType, Lift)]
#[component(record)]
struct WasmRoute {
    method: String,
    path: String,
    summary: String,
}

impl From<WasmDescription> for Description {
    fn from(WasmDescription { name, version, schema, routes, request_headers }: WasmDescription) -> Self {
        let route = |WasmRoute { method, path, summary }| {
            let reads = method == "QUERY";
            Route { method: if reads { "POST".into() } else { method }, path, summary, reads }
        };
        let (steps, routes): (Vec<_>, Vec<_>) = routes.into_iter().partition(|route| route.method == HOOK);
        let (limits, routes): (Vec<_>, Vec<_>) = routes.into_iter().partition(|route| route.method == LIMIT);
        let (words, routes): (Vec<_>, Vec<_>) = routes.into_iter().partition(|route| route.method == WORD);
        let words = words.into_iter().map(|word| (word.path, word.summary)).collect();
        let limit = |limit: WasmRoute| Some((limit.path, limit.summary.parse().ok()?));
        let limits = limits.into_iter().filter_map(limit).collect();
        let steps = steps.into_iter().map(|step| step.path).collect();
        let routes = routes.into_iter().map(route).collect::<Vec<_>>().into();
        let request_headers = request_headers.iter().map(|name| name.to_ascii_lowercase()).collect();
        Description { name, version, schema, routes, steps, limits, words, request_headers, ..Description::default() }
    }
}

impl EntryPoint {
    /// Links the component in advance, so that instantiation only has to take a slot from the pool.
    pub(super) fn new(
        engine: &Engine,
        component: &Component,
        export: &str,
        counts_depth: bool,
        sqlite: Option<Arc<Sqlite>>,
    ) -> Result<Self, ModuleError> {
        let mut linker = Linker::new(engine);
        link(&mut linker).map_err(|error| LocalFault(format!("{error:#}")))?;
        let types = |error: wasmtime::Error| ModuleError::Types(format!("{error:#}"));
        let pre = linker.instantiate_pre(component).map_err(types)?;
        let missing = || ModuleError::MissingExports { names: export.into() };
        let (function, index) = component.get_export(None, export).ok_or_else(missing)?;
        let is_typed = matches!(function, ComponentItem::ComponentFunc(function) if function.params().len() == 2);
        Ok(EntryPoint { pre, export: index, begin_required: export == "apply", is_typed, counts_depth, sqlite })
    }

    /// Translates the error that ended a run, if the module counts its call depth.
    pub(super) fn translate_error(&self, error: wasmtime::Error) -> wasmtime::Error {
        if self.counts_depth { translate_depth_error(error) } else { error }
    }

    pub(super) fn engine(&self) -> &Engine {
        self.pre.engine()
    }

    /// Calls the export on a fresh instance. An empty `run` means all positions.
    pub(super) fn call(&self, store: &mut Store<HostState>, job: &Job<'_>, run: &[u32]) -> wasmtime::Result<Vec<u8>> {
        let instance = self.pre.instantiate(&mut *store)?;
        let mut context = WasmContext::from(job.context);
        if self.is_typed {
            context.seed = store.data_mut().secrets.seed().unwrap_or(context.seed);
            let requests = requests(job, run);
            let function = instance.get_typed_func::<RecordParams<'_>, (Vec<WasmReply>,)>(&mut *store, &self.export)?;
            let replies = function.call(store, (context, &requests)).map_err(normalize_call_error)?.0;
            let replies = replies.into_iter().map(Reply::from).collect();
            return Ok(Replies { replies }.to_bytes());
        }
        // The reply is lifted with its one copy: wasmtime calls the guest's post-return, which frees it, before `call`
        // returns, so that it can't be read in place afterwards.
        let function = instance.get_typed_func::<ArchiveParams<'_>, (Vec<u8>,)>(&mut *store, &self.export)?;
        Ok(function.call(store, (context, job.batch.bytes(), run)).map_err(normalize_call_error)?.0)
    }

    /// Creates a fresh instance, for a call outside of a batch.
    pub(super) fn instantiate<'s>(&self, store: &'s mut Store<HostState>) -> wasmtime::Result<Exports<'s>> {
        Ok(Exports(self.pre.instantiate(&mut *store)?, store))
    }

    /// Calls `describe`. Also checks the types of all exports on a real instance, so that no batch fails on a wrong
    /// type later. The inner error is a type mismatch, and the outer one a failed run.
    pub(super) fn describe(&self, store: &mut Store<HostState>) -> wasmtime::Result<Result<Description, ModuleError>> {
        let instance = self.pre.instantiate(&mut *store)?;
        let checked = (|| {
            for export in ["apply", "query"] {
                if self.is_typed {
                    instance.get_typed_func::<RecordParams<'_>, (Vec<WasmReply>,)>(&mut *store, export)?;
                } else {
                    instance.get_typed_func::<ArchiveParams<'_>, (Vec<u8>,)>(&mut *store, export)?;
                }
            }
            instance.get_typed_func::<(u32, &[u8]), (MigrationStepResult,)>(&mut *store, "migrate")?;
            instance.get_typed_func::<(), (WasmDescription,)>(&mut *store, "describe")
        })();
        match checked {
            Ok(describe) => {
                let (mut described, has_sql) =
                    (describe.call(&mut *store, ()).map_err(normalize_call_error)?.0, self.sqlite.is_some());
                let migrations = described.routes.extract_if(.., |route| has_sql && route.method == MIGRATION);
                let migrations = migrations.map(|route| Migration { name: route.path, sql: route.summary }).collect();
                let mut description = Description { has_sql, migrations, ..described.into() };
                Exports(instance, store).describe(&mut description);
                Ok(Ok(description))
            }
            Err(error) => Ok(Err(ModuleError::Types(format!("{error:#}")))),
        }
    }
}

pub(super) fn migrate(
    Exports(instance, store): Exports<'_>,
    from_schema: u32,
    cursor: &[u8],
) -> wasmtime::Result<MigrationStepResult> {
    let function = instance.get_typed_func::<(u32, &[u8]), (MigrationStepResult,)>(&mut *store, "migrate")?;
    Ok(function.call(store, (from_schema, cursor)).map_err(normalize_call_error)?.0)
}

/// Converts the commands of a run to records. An empty `run` means all positions.
fn requests<'a>(job: &'a Job<'_>, run: &[u32]) -> Vec<WasmRequest<'a>> {
    let commands = &job.batch.get().commands;
    let request = |position: u32| {
        let request = &commands[position as usize];
        let headers = request.headers.iter();
        WasmRequest {
            position,
            method: Method::from(request.method).name(),
            path: request.path.as_str(),
            query: request.query.as_str(),
            headers: headers.map(|h| (h.name.as_str(), String::from_utf8_lossy(&h.value).into_owned())).collect(),
            body: request.body.as_slice(),
        }
    };
    if run.is_empty() {
        (0..commands.len() as u32).map(request).collect()
    } else {
        run.iter().copied().map(request).collect()
    }
}

impl From<WasmReply> for Reply {
    fn from(WasmReply { status, headers, body }: WasmReply) -> Self {
        let (types, headers): (Vec<_>, Vec<_>) =
            headers.into_iter().partition(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        let content_type = types.into_iter().next().map(|(_, value)| value).unwrap_or_default();
        let headers = headers.into_iter().map(|(name, value)| Header { name, value: value.into_bytes() }).collect();
        Reply { status, content_type, headers, body }
    }
}

/// Defines all imports. A module that imports anything else is rejected before it is compiled.
fn link(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    let mut store = linker.instance(STORE)?;
    store.func_wrap("get", get)?;
    store.func_wrap("set", set)?;
    store.func_wrap("delete", delete)?;
    store.func_wrap("scan", scan)?;
    store.func_wrap("delete-range", delete_range)?;
    store.func_wrap("count", count)?;
    store.func_wrap("scan-heads", scan_heads)?;
    store.func_wrap("begin", |mut caller: Caller<'_>, position| {
        sql::finish(&mut caller)?;
        host::begin(caller, position)
    })?;
    store.func_wrap("rollback", host::rollback)?;
    linker.instance(LOG)?.func_wrap("write", write_log)?;
    linker.instance(SETTINGS)?.func_wrap("get", get_setting)?;
    let mut schedule = linker.instance(SCHEDULE)?;
    schedule.func_wrap("put", schedule_put)?;
    schedule.func_wrap("delete", schedule_delete)?;
    let mut text = linker.instance(TEXT)?;
    text.func_wrap("decode", decode)?;
    text.func_wrap("encode", encode)?;
    crypto::link(linker)?;
    sql::link(linker)
}

fn get(mut caller: Caller<'_>, (key,): (WasmList<u8>,)) -> wasmtime::Result<(Option<Vec<u8>>,)> {
    host::charge_bytes(&mut caller, FUEL_CALL + FUEL_KEY, key.len())?;
    host::count_keys(&mut caller, 1)?;
    host::check_key(key.as_le_slice(&caller))?;
    let left = caller.get_fuel()?;
    let Some(found) = caller.data().backing.reader()?.get(key.as_le_slice(&caller)) else { return Ok((None,)) };
    // Check the price before copying the value, but charge it afterwards, when the store is no longer borrowed.
    let price = host::FUEL_BYTE.saturating_mul(found.len() as u64);
    let value = (price <= left).then(|| found.to_vec());
    host::set_remaining_fuel(&mut caller, left.saturating_sub(price), value.is_none())?;
    Ok((value,))
}

/// Temporarily moves the store out of the host state, so that `work` can write to it while it reads keys and values in
/// place from the guest's memory.
fn write<R>(
    caller: &mut Caller<'_>,
    work: impl FnOnce(&Caller<'_>, &mut dyn CommandStore) -> R,
) -> wasmtime::Result<R> {
    caller.data().check_write()?;
    let mut backing = mem::replace(&mut caller.data_mut().backing, Backing::Closed);
    let result = backing.writer().map(|store| work(caller, store));
    caller.data_mut().backing = backing;
    caller.data().check_growth()?;
    Ok(result?)
}

fn set(mut caller: Caller<'_>, (key, value): (WasmList<u8>, WasmList<u8>)) -> wasmtime::Result<(Option<u64>,)> {
    host::charge_bytes(&mut caller, FUEL_CALL + FUEL_WRITE, key.len().saturating_add(value.len()))?;
    let limits = caller.data().limits;
    host::check("key", key.len(), limits.key_bytes_max)?;
    host::check("value", value.len(), limits.value_bytes_max)?;
    host::count_keys(&mut caller, 1)?;
    host::check_key(key.as_le_slice(&caller))?;
    Ok((write(&mut caller, |memory, store| store.set(key.as_le_slice(memory), value.as_le_slice(memory)))?,))
}

fn delete(mut caller: Caller<'_>, (key,): (WasmList<u8>,)) -> wasmtime::Result<(bool,)> {
    host::charge_bytes(&mut caller, FUEL_CALL + FUEL_WRITE, key.len())?;
    host::count_keys(&mut caller, 1)?;
    host::check_key(key.as_le_slice(&caller))?;
    Ok((write(&mut caller, |memory, store| store.delete(key.as_le_slice(memory)))?,))
}

fn scan(caller: Caller<'_>, (range, limit, max_bytes): (ScanRange, u32, u32)) -> wasmtime::Result<(Vec<WasmEntry>,)> {
    scan_bounded(caller, &range, &Bounds { entries: limit, bytes: max_bytes, head_bytes: u32::MAX })
}

fn scan_heads(
    caller: Caller<'_>,
    (range, limit, max_bytes, head_bytes): (ScanRange, u32, u32, u32),
) -> wasmtime::Result<(Vec<WasmEntry>,)> {
    scan_bounded(caller, &range, &Bounds { entries: limit, bytes: max_bytes, head_bytes })
}

fn scan_bounded(mut caller: Caller<'_>, range: &ScanRange, bounds: &Bounds) -> wasmtime::Result<(Vec<WasmEntry>,)> {
    host::charge_bytes(&mut caller, FUEL_CALL + FUEL_KEY, range.len())?;
    let mut fuel = caller.get_fuel()?;
    let store = caller.data().backing.reader()?;
    let (entries, out_of_fuel) = host::collect_scan(store, range.read(&caller), bounds, &mut fuel);
    let entry = |(key, value): host::Pair<'_>| WasmEntry { key: key.to_vec(), value: value.to_vec() };
    let entries: Vec<WasmEntry> = entries.into_iter().map(entry).collect();
    host::set_remaining_fuel(&mut caller, fuel, out_of_fuel)?;
    host::count_keys(&mut caller, entries.len() as u64)?;
    Ok((entries,))
}

fn count(mut caller: Caller<'_>, (range,): (ScanRange,)) -> wasmtime::Result<(u64,)> {
    host::charge_bytes(&mut caller, FUEL_CALL + FUEL_COUNT, range.len())?;
    Ok((caller.data().backing.reader()?.count(range.read(&caller)),))
}

fn delete_range(mut caller: Caller<'_>, (range,): (ScanRange,)) -> wasmtime::Result<(u64,)> {
    host::charge_bytes(&mut caller, FUEL_CALL + FUEL_KEY, range.len())?;
    caller.data().check_write()?;
    let fuel = caller.get_fuel()?;
    let (keys, left, out_of_fuel) = host::delete_range_cost(caller.data().backing.reader()?, range.read(&caller), fuel);
    host::set_remaining_fuel(&mut caller, left, out_of_fuel)?;
    host::count_keys(&mut caller, keys)?;
    Ok((write(&mut caller, |memory, store| store.delete_range(range.read(memory)))?,))
}

/// A request to be scheduled.
#[derive(ComponentType, Lift)]
#[component(record)]
struct WasmScheduledRequest {
    method: String,
    path: String,
    query: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
}

fn schedule_put(
    mut caller: Caller<'_>,
    (name, time_ms, request): (String, u64, WasmScheduledRequest),
) -> wasmtime::Result<()> {
    let WasmScheduledRequest { method, path, query, headers, body } = request;
    let method = Method::of_name(&method).filter(|method| !method.is_query());
    let method = method.ok_or_else(|| contract_violation("a scheduled request is a POST, PUT, PATCH or DELETE"))?;
    if !path.starts_with('/') {
        return Err(contract_violation("the path of a scheduled request begins with /").into());
    }
    let headers = headers.into_iter().map(|(name, value)| Header { name: name.to_lowercase(), value: value.into() });
    let later = ScheduledRequest::new(name, Request { method, path, query, headers: headers.collect(), body });
    host::charge_bytes(&mut caller, FUEL_CALL + 3 * FUEL_WRITE, later.bytes())?;
    let limits = caller.data().limits;
    host::check("scheduled request's name", later.name.len(), limits.key_bytes_max)?;
    host::check("scheduled request", later.bytes(), limits.value_bytes_max)?;
    host::count_keys(&mut caller, 1)?;
    write(&mut caller, |_, store| schedule::put(store, time_ms, &later))
}

fn schedule_delete(mut caller: Caller<'_>, (name,): (String,)) -> wasmtime::Result<(bool,)> {
    host::charge_bytes(&mut caller, FUEL_CALL + 2 * FUEL_WRITE, name.len())?;
    host::count_keys(&mut caller, 1)?;
    Ok((write(&mut caller, |_, store| schedule::delete(store, &name))?,))
}

fn get_setting(mut caller: Caller<'_>, (name,): (WasmStr,)) -> wasmtime::Result<(Option<String>,)> {
    host::charge(&mut caller, FUEL_CALL + FUEL_KEY)?;
    let name = name.to_str(&caller)?.into_owned();
    let state = caller.data_mut();
    let given = match name.strip_prefix(secrets::RESERVED) {
        Some("room") if let Some(bytes_max) = state.quota.visible() => {
            Some(format!("{}/{bytes_max}", state.backing.reader()?.bytes()))
        }
        Some("sizes") if state.exposes_sizes => {
            Some(format!("{}/{}", state.limits.key_bytes_max, state.limits.value_bytes_max))
        }
        Some(name) if let Some(reason) = name.strip_prefix("not-ready/").filter(|_| state.allows_not_ready) => {
            return Err(
                HostError::NotReady(reason[..reason.floor_char_boundary(host::MESSAGE_BYTES_MAX)].into()).into()
            );
        }
        Some(name) => state.secrets.get(name, state.meter.position())?,
        None => None,
    };
    // Below feature level 3, an ordinary setting could have a reserved name.
    let found = given.or_else(|| state.settings.get(&name).cloned());
    host::charge_bytes(&mut caller, 0, found.as_ref().map_or(0, String::len))?;
    Ok((found,))
}

fn decode(mut caller: Caller<'_>, (bytes,): (WasmList<u8>,)) -> wasmtime::Result<(String,)> {
    // Each invalid byte becomes a three-byte replacement character.
    host::charge_bytes(&mut caller, FUEL_CALL, bytes.len().saturating_mul(3))?;
    Ok((String::from_utf8_lossy(bytes.as_le_slice(&caller)).into_owned(),))
}

fn encode(mut caller: Caller<'_>, (text,): (WasmStr,)) -> wasmtime::Result<(Vec<u8>,)> {
    host::charge(&mut caller, FUEL_CALL)?;
    let bytes = text.to_str(&caller)?.into_owned().into_bytes();
    host::charge_bytes(&mut caller, 0, bytes.len())?;
    Ok((bytes,))
}

fn write_log(mut caller: Caller<'_>, (level, message): (Level, WasmStr)) -> wasmtime::Result<()> {
    host::charge(&mut caller, FUEL_CALL + FUEL_MESSAGE)?;
    let message = message.to_str(&caller)?.into_owned();
    host::charge_bytes(&mut caller, 0, message.len())?;
    host::log(caller, level, &message);
    Ok(())
}

impl ScanRange {
    fn len(&self) -> usize {
        let len = |bound: &Option<WasmList<u8>>| bound.as_ref().map_or(0, WasmList::len);
        len(&self.start).saturating_add(len(&self.end))
    }

    fn read<'a>(&self, memory: &'a Caller<'_>) -> KeyRange<'a> {
        let order = match self.order {
            WasmOrder::Ascending => Order::Ascending,
            WasmOrder::Descending => Order::Descending,
        };
        let read = |bound: &Option<WasmList<u8>>| bound.as_ref().map(|key| key.as_le_slice(memory));
        // Keys from `RESERVED` on belong to the host.
        let end = read(&self.end).map_or(&RESERVED[..], |end| end.min(&RESERVED));
        KeyRange { start: read(&self.start), end: Some(end), order }
    }
}
