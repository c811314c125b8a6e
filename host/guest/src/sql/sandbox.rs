//! Runs `sqlite.wasm` (`host/sqlite`) on the blocks in a module's store.
//!
//! Opening a database takes longer than most requests, but a connection that several requests share would carry state from one to
//! the next: temporary tables, pragmas, cached pages, and the order in which indexes were created. So the database is opened once
//! per instance, and its memory is copied. Each request starts from that *image*, with an empty page cache. The image depends only
//! on the blocks that were read for it, which have the schema, and is made again when they change.

use std::ops::Range;

use raftlet_contract::sql::wire::{BLOCK_BYTES, Call, Response, Wire as _, is_same_schema};
use raftlet_program::database::block_key;
use raftlet_program::{Limits, LocalFault};
use wasmparser::{DataKind, Operator, Parser, Payload};
use wasmtime::{AsContextMut as _, Linker, Trap};

use crate::error::ModuleError;
use crate::fault::{HostError, contract_violation, normalize_call_error};
use crate::host::{self, Caller, FUEL_CALL, FUEL_KEY, FUEL_WRITE, HostState};
use crate::runtime::Runtime;
use crate::sql_session::{self, Instance, Session};
use crate::{cache, native};

/// SQLite. Its bytes decide the results and the fuel of statements, so after a release they can only change with a new feature level.
pub static MODULE: &[u8] = include_bytes!("../../sqlite.wasm");
const ZEROS: &[u8] = &[0; BLOCK_BYTES];
/// Copying memory natively costs one unit of fuel for so many bytes.
const BYTES_PER_FUEL: usize = 8;
/// For each value of a result, which may take an allocation in the host and one in the module.
const FUEL_VALUE: u64 = 100;

pub type Sqlite = sql_session::Sqlite<HostState>;

impl Sqlite {
    /// Takes several seconds, unless the code is in the cache.
    pub fn compile(runtime: &Runtime, limits: &Limits) -> Result<Sqlite, ModuleError> {
        let cache_name = cache::name(runtime, MODULE, limits.counts_depth);
        let module = native::compile_core(runtime, (MODULE, &cache_name), limits)?;
        let mut linker = Linker::new(module.engine());
        let pre = link(&mut linker).and_then(|()| linker.instantiate_pre(&module));
        let pre = pre.map_err(|error| LocalFault(format!("{error:#}")))?;
        Ok(Sqlite { pre, variables_start: variables_start().expect("the module has data"), cache_name })
    }
}

/// The address of the last data segment, `.data`.
fn variables_start() -> Option<usize> {
    let segments = Parser::new(0).parse_all(MODULE).find_map(|payload| match payload {
        Ok(Payload::DataSection(segments)) => Some(segments),
        _ => None,
    });
    let DataKind::Active { offset_expr, .. } = segments?.into_iter().last()?.ok()?.kind else { return None };
    let Operator::I32Const { value } = offset_expr.get_operators_reader().read().ok()? else { return None };
    value.try_into().ok()
}

pub fn call(caller: &mut Caller<'_>, call: &Call) -> wasmtime::Result<Response> {
    let instance = instance(caller)?;
    if !caller.data().sql.is_in_use
        && let Err(error) = instance.start_request(caller)?
    {
        return Ok(Err(error));
    }
    let session = &mut caller.data_mut().sql;
    (session.is_in_use, session.has_uncommitted) = (true, matches!(call, Call::Execute { may_write: true, .. }));
    instance.exchange(caller, call)
}

fn instance(caller: &mut Caller<'_>) -> wasmtime::Result<Instance> {
    if let Some(instance) = &caller.data().sql.instance {
        return Ok(instance.clone());
    }
    let code = caller.data().sql.code.clone().ok_or_else(|| contract_violation("the module doesn't import `sql`"))?;
    let exports = code.pre.instantiate(&mut *caller)?;
    let instance = Instance {
        memory: exports.get_memory(&mut *caller, "memory").expect("the module exports it"),
        variables_start: code.variables_start,
        input: exports.get_typed_func(&mut *caller, "input")?,
        run: exports.get_typed_func(&mut *caller, "run")?,
        heap_end: exports.get_typed_func(&mut *caller, "heap_end")?,
    };
    let initial = instance.save(caller)?;
    let session = &mut caller.data_mut().sql;
    (session.initial, session.instance) = (initial, Some(instance.clone()));
    Ok(instance)
}

/// The error if SQLite's memory is corrupt, which would take a bug in it.
fn invalid_result() -> HostError {
    contract_violation("SQLite has returned an invalid result")
}

impl Instance {
    /// The inner error says that the database can't be opened.
    fn start_request(&self, caller: &mut Caller<'_>) -> wasmtime::Result<Response> {
        let HostState { sql: session, backing, .. } = caller.data();
        let store = backing.reader()?;
        // These reads also put the schema into a query's read set.
        let is_current = !session.image.is_empty()
            && session.schema.iter().all(|(number, before)| {
                is_same_schema(*number, before, store.get(&block_key(*number)).unwrap_or(ZEROS))
            });
        let bytes = session.image.len() + session.schema.len() * BLOCK_BYTES;
        host::charge(caller, FUEL_CALL + (bytes / BYTES_PER_FUEL) as u64)?;
        if is_current {
            return self.restore(caller, |session| &session.image).map(|()| Ok(Default::default()));
        }
        self.restore(caller, |session| &session.initial)?;
        let session = &mut caller.data_mut().sql;
        (session.image, session.schema, session.is_opening) = (Vec::new(), Vec::new(), true);
        let opened = self.exchange(caller, &Call::Open)?;
        let image = if opened.is_ok() { self.save(caller)? } else { Vec::new() };
        let session = &mut caller.data_mut().sql;
        (session.image, session.is_opening) = (image, false);
        Ok(opened)
    }

    /// The part of the memory that can have changed.
    fn variables(&self, caller: &mut Caller<'_>) -> wasmtime::Result<Range<usize>> {
        Ok(self.variables_start..self.heap_end.call(caller, ())? as usize)
    }

    fn save(&self, caller: &mut Caller<'_>) -> wasmtime::Result<Vec<u8>> {
        let variables = self.variables(caller)?;
        Ok(self.memory.data(&*caller).get(variables).ok_or_else(invalid_result)?.to_vec())
    }

    fn restore(&self, caller: &mut Caller<'_>, copy: fn(&Session<HostState>) -> &Vec<u8>) -> wasmtime::Result<()> {
        let variables = self.variables(caller)?;
        let (memory, state) = self.memory.data_and_store_mut(caller.as_context_mut());
        let copy = copy(&state.sql);
        let used = memory.get_mut(variables).and_then(|used| used.split_at_mut_checked(copy.len()));
        let (restored, beyond) = used.ok_or_else(invalid_result)?;
        restored.copy_from_slice(copy);
        beyond.fill(0);
        Ok(())
    }

    fn exchange(&self, caller: &mut Caller<'_>, call: &Call) -> wasmtime::Result<Response> {
        let call = call.to_bytes();
        host::charge_bytes(caller, FUEL_CALL, call.len())?;
        let at = self.input.call(&mut *caller, call.len() as u32).map_err(normalize_call_error)?;
        self.memory.write(&mut *caller, at as usize, &call).map_err(|_| invalid_result())?;
        let packed = self.run.call(&mut *caller, ()).map_err(normalize_call_error)?;
        let (at, bytes) = ((packed >> 32) as usize, packed as u32 as usize);
        host::charge_bytes(caller, 0, bytes)?;
        let response = self.memory.data(&*caller).get(at..at + bytes).and_then(Response::from_bytes);
        let response = response.ok_or_else(invalid_result)?;
        host::charge(caller, FUEL_VALUE * response.as_ref().map_or(0, |rows| rows.values.len() as u64))?;
        Ok(response)
    }
}

/// A range of SQLite's memory, and the host's state.
fn borrow<'a>(
    caller: &'a mut wasmtime::Caller<'_, HostState>,
    at: u32,
    bytes: usize,
) -> wasmtime::Result<(&'a mut [u8], &'a mut HostState)> {
    let memory = caller.data().sql.instance.as_ref().expect("the module has no start function").memory;
    let (memory, state) = memory.data_and_store_mut(caller);
    Ok((memory.get_mut(at as usize..at as usize + bytes).ok_or(Trap::MemoryOutOfBounds)?, state))
}

fn link(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    linker.func_wrap("host", "read_block", read_block)?;
    linker.func_wrap("host", "write_block", write_block)?;
    linker.func_wrap("host", "random_bytes", random_bytes)?;
    linker.func_wrap("host", "time_ms", |caller: wasmtime::Caller<'_, HostState>| caller.data().sql.time_ms)?;
    Ok(())
}

fn read_block(mut caller: wasmtime::Caller<'_, HostState>, number: u32, at: u32) -> wasmtime::Result<()> {
    host::charge(&mut caller.as_context_mut(), FUEL_CALL + FUEL_KEY + (BLOCK_BYTES / BYTES_PER_FUEL) as u64)?;
    let (to, HostState { backing, sql: session, .. }) = borrow(&mut caller, at, BLOCK_BYTES)?;
    to.copy_from_slice(backing.reader()?.get(&block_key(number)).unwrap_or(ZEROS));
    if session.is_opening && session.schema.iter().all(|(other, _)| *other != number) {
        session.schema.push((number, to.to_vec()));
    }
    Ok(())
}

fn write_block(mut caller: wasmtime::Caller<'_, HostState>, number: u32, at: u32) -> wasmtime::Result<()> {
    host::charge_bytes(&mut caller.as_context_mut(), FUEL_CALL + FUEL_WRITE, BLOCK_BYTES)?;
    let (block, state) = borrow(&mut caller, at, BLOCK_BYTES)?;
    let (store, key) = (state.writer()?, block_key(number));
    // An unchanged block would wake subscribers.
    match &*block {
        block if store.get(&key).unwrap_or(ZEROS) == block => {}
        ZEROS => _ = store.delete(&key),
        block => _ = store.set(&key, block),
    }
    Ok(state.check_growth()?)
}

fn random_bytes(mut caller: wasmtime::Caller<'_, HostState>, at: u32, count: u32) -> wasmtime::Result<()> {
    host::charge_bytes(&mut caller.as_context_mut(), FUEL_CALL + FUEL_WRITE, count as usize)?;
    let (to, state) = borrow(&mut caller, at, count as usize)?;
    state.secrets.seed_sqlite(state.meter.position(), to);
    Ok(())
}
