//! The import `sql`. SQLite runs as a second instance in the module's wasmtime store, so it shares the request's fuel, memory limit
//! and deadline. `sandbox.rs` runs that instance, and this file has the bindings.

mod sandbox;

use raftlet_contract::sql::wire::{Call, Response};
use raftlet_contract::sql::{Column, Parameter, Rows, SqlError, Value};
use wasmtime::component::{ComponentType, Lift, Linker, Lower};

pub use self::sandbox::MODULE;
pub(super) use self::sandbox::Sqlite;
use self::sandbox::call;
use super::fault::HostError;
use super::host::{Backing, Caller, HostState};
use super::interfaces::SQL;

#[derive(ComponentType, Lift, Lower)]
#[component(variant)]
enum WasmValue {
    #[component(name = "null")]
    Null,
    #[component(name = "integer")]
    Integer(i64),
    #[component(name = "real")]
    Real(f64),
    #[component(name = "text")]
    Text(String),
    #[component(name = "blob")]
    Blob(Vec<u8>),
}

#[derive(ComponentType, Lift)]
#[component(record)]
struct WasmParameter {
    name: String,
    value: WasmValue,
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct WasmColumn {
    name: String,
    #[component(name = "declared-type")]
    declared_type: String,
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct WasmRows {
    columns: Vec<WasmColumn>,
    values: Vec<WasmValue>,
    changes: u64,
    #[component(name = "last-insert-rowid")]
    last_insert_rowid: i64,
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct WasmError {
    code: u32,
    message: String,
}

/// Converts between the two enums, whose variants have the same names.
macro_rules! convert {
    ($value:expr, $from:ident => $to:ident) => {
        match $value {
            $from::Null => $to::Null,
            $from::Integer(number) => $to::Integer(number),
            $from::Real(number) => $to::Real(number),
            $from::Text(text) => $to::Text(text),
            $from::Blob(bytes) => $to::Blob(bytes),
        }
    };
}

pub(super) fn link(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    let mut sql = linker.instance(SQL)?;
    sql.func_wrap("execute", execute)?;
    sql.func_wrap("commit", |mut caller: Caller<'_>, (): ()| Ok((lowered(commit(&mut caller)?).map(drop),)))
}

fn execute(
    mut caller: Caller<'_>,
    (statements, parameters): (String, Vec<WasmParameter>),
) -> wasmtime::Result<(Result<WasmRows, WasmError>,)> {
    let state = caller.data();
    let may_write = matches!(state.backing, Backing::Command(_));
    // Also for reads: a connection that is in use when a command begins would belong to no command.
    if may_write { state.check_write() } else { state.backing.reader().map(drop) }?;
    let parameter = |WasmParameter { name, value }| Parameter { name, value: convert!(value, WasmValue => Value) };
    let parameters = parameters.into_iter().map(parameter).collect();
    Ok((lowered(call(&mut caller, &Call::Execute { statements, parameters, may_write })?),))
}

fn commit(caller: &mut Caller<'_>) -> wasmtime::Result<Response> {
    if !caller.data().sql.has_uncommitted() {
        return Ok(Ok(Rows::default()));
    }
    let response = call(caller, &Call::Commit)?;
    if let Ok(rows) = &response {
        caller.data_mut().quota.only_deletes = rows.changes > 0;
    }
    Ok(response)
}

/// Makes one call for the host, and commits it if it succeeds.
pub(super) fn transaction(caller: &mut Caller<'_>, only: &Call) -> wasmtime::Result<Response> {
    match call(caller, only)? {
        Ok(rows) => Ok(commit(caller)?.map(|_| rows)),
        failed => Ok(failed),
    }
}

/// Ends a request or a step. The SDKs have committed already, so that they can respond to an error.
pub(super) fn finish(caller: &mut Caller<'_>) -> wasmtime::Result<()> {
    if caller.data().sql.has_uncommitted() {
        commit(caller)?
            .map_err(|error| HostError::Contract(format!("its SQL transaction can't be committed: {error}")))?;
    }
    caller.data_mut().sql.reset();
    Ok(())
}

fn lowered(response: Response) -> Result<WasmRows, WasmError> {
    let Rows { columns, values, changes, last_insert_rowid } =
        response.map_err(|SqlError { code, message }| WasmError { code, message })?;
    let columns =
        columns.into_iter().map(|Column { name, declared_type }| WasmColumn { name, declared_type }).collect();
    let values = values.into_iter().map(|value| convert!(value, Value => WasmValue)).collect();
    Ok(WasmRows { columns, values, changes, last_insert_rowid })
}
