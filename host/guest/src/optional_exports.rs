//! The optional exports of the contract: `routing`, `clock`, `maintenance`, `tables`, `restore` and `setup`.
//!
//! Release 0.3.0 ignores them, and a module that it has accepted must stay usable. So an export with the wrong type
//! counts as absent.

use wasmtime::Store;
use wasmtime::component::{ComponentNamedList, ComponentType, Instance, Lift, Lower, TypedFunc};

use super::fault::{contract_violation, normalize_call_error};
use super::host::{HostState, WasmContext};
use super::interfaces::{CLOCK, MAINTENANCE, RESTORE, ROUTING, SETUP, TABLES};
use raftlet_program::{
    Cause, Context, Description, Finding, LifecycleEvent, MaintenanceCall, Progress, RecordChange, Table,
};

/// Every node keeps the list in memory.
const TABLES_MAX: usize = 1_000;
const TABLE_BYTES_MAX: usize = 4 << 10;

type Start<'a> = TypedFunc<(WasmCause, bool, &'a [u8], bool), (WasmProgress,)>;
type Step<'a> = TypedFunc<(&'a [u8],), (WasmProgress,)>;
type ChangeRecords<'a> = TypedFunc<(&'a [WasmChange<'a>], bool), (Vec<WasmRejection>,)>;
type BeforeRestore = TypedFunc<(), (Vec<u8>,)>;
type AfterRestore<'a> = TypedFunc<(WasmContext, &'a [u8]), ()>;
type CheckSettings<'a> = TypedFunc<(WasmContext, &'a [&'a str]), (Vec<WasmFinding>,)>;
type Create = TypedFunc<(WasmContext,), ()>;

#[derive(ComponentType, Lower, Clone, Copy)]
#[component(enum)]
#[repr(u8)]
enum WasmCause {
    #[component(name = "deployment")]
    Deployment,
    #[component(name = "restore")]
    Restore,
    #[component(name = "recheck")]
    Recheck,
}

#[derive(ComponentType, Lift)]
#[component(record)]
struct WasmProgress {
    cursor: Vec<u8>,
    #[component(name = "is-done")]
    is_done: bool,
    changes: Vec<String>,
    warnings: Vec<String>,
}

#[derive(ComponentType, Lift)]
#[component(record)]
struct WasmTable {
    name: String,
    #[component(name = "key-type")]
    key_type: String,
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct WasmChange<'a> {
    table: &'a str,
    key: &'a [u8],
    json: &'a str,
}

#[derive(ComponentType, Lift)]
#[component(record)]
struct WasmRejection {
    position: u32,
    reason: String,
}

#[derive(ComponentType, Lift)]
#[component(record)]
struct WasmFinding {
    message: String,
    #[component(name = "is-error")]
    is_error: bool,
}

/// An instance, with the store that it lives in.
pub(super) struct Exports<'a>(pub Instance, pub &'a mut Store<HostState>);

impl Exports<'_> {
    fn function<P, R>(&mut self, interface: &str, name: &str) -> Option<TypedFunc<P, R>>
    where
        P: ComponentNamedList + Lower,
        R: ComponentNamedList + Lift,
    {
        let interface = self.0.get_export_index(&mut *self.1, None, interface)?;
        let function = self.0.get_export_index(&mut *self.1, Some(&interface), name)?;
        self.0.get_typed_func(&mut *self.1, function).ok()
    }

    fn maintenance<'a>(&mut self) -> Option<(Start<'a>, Step<'a>)> {
        self.function(MAINTENANCE, "start").zip(self.function(MAINTENANCE, "step"))
    }

    fn change_records_function<'a>(&mut self) -> Option<ChangeRecords<'a>> {
        self.function(TABLES, "change-records")
    }

    fn restore<'a>(&mut self) -> Option<(BeforeRestore, AfterRestore<'a>)> {
        self.function(RESTORE, "before-restore").zip(self.function(RESTORE, "after-restore"))
    }

    fn setup<'a>(&mut self) -> Option<(CheckSettings<'a>, Create)> {
        self.function(SETUP, "check-settings").zip(self.function(SETUP, "create"))
    }

    /// Adds what the optional exports say to a description.
    pub fn describe(mut self, description: &mut Description) {
        description.has_maintenance = self.maintenance().is_some();
        description.has_restore = self.restore().is_some();
        description.has_setup = self.setup().is_some();
        let is_complete = self.function::<(), (bool,)>(ROUTING, "is-complete");
        description.routes_complete =
            is_complete.is_some_and(|export| matches!(export.call(&mut *self.1, ()), Ok((true,))));
        let get_tables =
            self.change_records_function().and(self.function::<(), (Vec<WasmTable>,)>(TABLES, "get-tables"));
        let tables = get_tables.and_then(|export| export.call(&mut *self.1, ()).ok()).unwrap_or_default().0.into_iter();
        let tables = tables.filter(|table| table.name.len() + table.key_type.len() <= TABLE_BYTES_MAX).take(TABLES_MAX);
        description.tables = tables.map(|WasmTable { name, key_type }| Table { name, key_type }).collect();
    }

    pub fn set_time(&mut self, time_ms: u64) -> wasmtime::Result<()> {
        let export = self.function::<(u64,), ()>(CLOCK, "set-time");
        export.map_or(Ok(()), |export| export.call(&mut *self.1, (time_ms,)).map_err(normalize_call_error))
    }

    pub fn maintain(mut self, call: MaintenanceCall<'_>) -> wasmtime::Result<Progress> {
        let (start, step) =
            self.maintenance().ok_or_else(|| contract_violation("the module has no export `maintenance`"))?;
        let called = match call {
            MaintenanceCall::Start { cause, is_migrating, rehearsal, is_incomplete } => {
                let cause = match cause {
                    Cause::Deployment => WasmCause::Deployment,
                    Cause::Restore => WasmCause::Restore,
                    Cause::Recheck => WasmCause::Recheck,
                };
                start.call(self.1, (cause, is_migrating, rehearsal, is_incomplete))
            }
            MaintenanceCall::Step { cursor } => step.call(self.1, (cursor,)),
        };
        let WasmProgress { cursor, is_done, changes, warnings } = called.map_err(normalize_call_error)?.0;
        Ok(Progress { cursor, is_done, changes, warnings })
    }

    pub fn before_restore(mut self) -> wasmtime::Result<Vec<u8>> {
        let (before, _) = self.restore().ok_or_else(|| contract_violation("the module has no export `restore`"))?;
        Ok(before.call(self.1, ()).map_err(normalize_call_error)?.0)
    }

    pub fn notify(mut self, notice: LifecycleEvent<'_>, context: &Context) -> wasmtime::Result<()> {
        match notice {
            LifecycleEvent::Created => {
                let (_, create) = self.setup().ok_or_else(|| contract_violation("the module has no export `setup`"))?;
                create.call(self.1, (context.into(),)).map_err(normalize_call_error)
            }
            LifecycleEvent::Restored { live } => {
                let (_, after) =
                    self.restore().ok_or_else(|| contract_violation("the module has no export `restore`"))?;
                after.call(self.1, (context.into(), live)).map_err(normalize_call_error)
            }
        }
    }

    pub fn check_settings(mut self, names: &[&str], context: &Context) -> wasmtime::Result<Vec<Finding>> {
        let (check, _) = self.setup().ok_or_else(|| contract_violation("the module has no export `setup`"))?;
        let (findings,) = check.call(self.1, (context.into(), names)).map_err(normalize_call_error)?;
        Ok(findings.into_iter().map(|WasmFinding { message, is_error }| Finding { message, is_error }).collect())
    }

    pub fn check_written(mut self, keys: &[&[u8]]) -> wasmtime::Result<u32> {
        let export = self.function::<(&[&[u8]],), (u32,)>(MAINTENANCE, "check-written");
        let export = export.ok_or_else(|| contract_violation("the module has no export `check-written`"))?;
        Ok(export.call(self.1, (keys,)).map_err(normalize_call_error)?.0)
    }

    pub fn change_records(mut self, changes: &[&RecordChange], force: bool) -> wasmtime::Result<Vec<(u32, String)>> {
        let changes = changes.iter().map(|RecordChange { table, key, json }| WasmChange { table, key, json });
        let changes: Vec<_> = changes.collect();
        let export =
            self.change_records_function().ok_or_else(|| contract_violation("the module has no export `tables`"))?;
        let (rejections,) = export.call(self.1, (&changes, force)).map_err(normalize_call_error)?;
        Ok(rejections.into_iter().map(|WasmRejection { position, reason }| (position, reason)).collect())
    }
}
