//! Runs the SQLite of the cluster (`sqlite.wasm`) in native tests, with an interpreter.
//!
//! As on a node, each request starts from a copy of the memory of a newly opened connection (`host/guest/src/sql/sandbox.rs`).

use std::cell::Cell;
use std::sync::{Arc, LazyLock};

use wasmi::{Caller, Engine, Instance, Linker, Memory, Module};

use super::wire::{BLOCK_BYTES, Call, Response, Wire as _, is_same_schema};
use super::{Parameter, Rows, SqlError};
use crate::guest::Store;
use crate::guest::memory::Map;

static SQLITE: LazyLock<Module> = LazyLock::new(|| {
    Module::new(&Engine::default(), include_bytes!("../../sqlite/sqlite.wasm")).expect("the module is valid")
});

const ZEROS: &[u8] = &[0; BLOCK_BYTES];
/// Resetting a larger memory takes longer than opening the database again.
const REUSED_BYTES_MAX: usize = 8 << 20;

thread_local! {
    /// The sandbox of the last request.
    static IDLE: Cell<Option<Sandbox>> = const { Cell::new(None) };
}

/// The connection of one request. It must not keep its map alive, which owns it.
pub(crate) struct Connection(Option<Sandbox>);

struct Sandbox {
    store: wasmi::Store<Host>,
    instance: Instance,
    memory: Memory,
}

#[derive(Default)]
struct Host {
    /// Only during a call.
    map: Option<Map>,
    /// The memory with the database open. Empty until then.
    image: Vec<u8>,
    /// The blocks that the image was made from.
    schema: Vec<(u32, Option<Arc<[u8]>>)>,
}

pub(super) fn execute(store: &Store, statements: &str, parameters: Vec<Parameter>) -> Result<Rows, SqlError> {
    call(store, &Call::Execute { statements: statements.into(), parameters, may_write: store.map().may_write() })
}

pub(super) fn commit(store: &Store) -> Result<(), SqlError> {
    if store.map().has_connection() { call(store, &Call::Commit).map(drop) } else { Ok(()) }
}

/// Ends a request or a step as the host does.
pub(crate) fn finish(store: &Store) {
    commit(store).unwrap_or_else(|error| panic!("its SQL transaction can't be committed: {error}"));
    store.map().take_connection();
}

/// Applies the pending migrations, or else none of them.
pub(crate) fn migrate(store: &mut Store, migrations: Vec<(String, String)>) -> Result<(), String> {
    if migrations.is_empty() {
        return Ok(());
    }
    store.begin(0);
    let result =
        call(store, &Call::Migrate { migrations: migrations.into_iter().map(Into::into).collect(), baseline: None });
    if result.is_err() {
        store.rollback();
    }
    store.begin(0);
    result.map(drop).map_err(|error| error.message)
}

fn call(store: &Store, call: &Call) -> Result<Rows, SqlError> {
    let map = store.map();
    let open = map.take_connection().and_then(|mut connection| connection.0.take());
    let mut sandbox = open.or_else(|| IDLE.take()?.reused_for(map)).map_or_else(|| Sandbox::open(map), Ok)?;
    let response = sandbox.exchange(map, call);
    map.put_connection(Connection(Some(sandbox)));
    Ok(response?)
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.0.is_some() {
            let _is_thread_ending = IDLE.try_with(|idle| idle.set(self.0.take()));
        }
    }
}

impl Sandbox {
    fn open(map: &Map) -> Result<Sandbox, SqlError> {
        let mut store = wasmi::Store::new(SQLITE.engine(), Host::default());
        let instance = linker().and_then(|linker| linker.instantiate_and_start(&mut store, &SQLITE));
        let instance = instance.expect("the imports are those of the module");
        let memory = instance.get_memory(&store, "memory").expect("the module exports it");
        let mut sandbox = Sandbox { store, instance, memory };
        sandbox.exchange(map, &Call::Open)?;
        sandbox.store.data_mut().image = memory.data(&sandbox.store).to_vec();
        Ok(sandbox)
    }

    /// Returns None if the map's database has another schema.
    fn reused_for(mut self, map: &Map) -> Option<Sandbox> {
        let (memory, Host { image, schema, .. }) = self.memory.data_and_store_mut(&mut self.store);
        let is_current = schema.iter().all(|(number, before)| {
            is_same_schema(*number, before.as_deref().unwrap_or(ZEROS), map.block(*number).as_deref().unwrap_or(ZEROS))
        });
        if !is_current || memory.len() > REUSED_BYTES_MAX {
            return None;
        }
        image.resize(memory.len(), 0);
        memory.copy_from_slice(image);
        Some(self)
    }

    fn exchange(&mut self, map: &Map, call: &Call) -> Response {
        let (Sandbox { store, instance, memory }, call) = (self, call.to_bytes());
        store.data_mut().map = Some(map.clone());
        let mut run = || {
            let at = instance.get_typed_func::<u32, u32>(&*store, "input")?.call(&mut *store, call.len() as u32)?;
            memory.write(&mut *store, at as usize, &call)?;
            instance.get_typed_func::<(), u64>(&*store, "run")?.call(&mut *store, ())
        };
        let packed = run().unwrap_or_else(|error| panic!("SQLite has trapped: {error}"));
        store.data_mut().map = None;
        let response = &memory.data(&*store)[(packed >> 32) as usize..][..packed as u32 as usize];
        Response::from_bytes(response).expect("the module has encoded it")
    }
}

impl Host {
    fn map(&self) -> &Map {
        self.map.as_ref().expect("a call is running")
    }
}

fn linker() -> Result<Linker<Host>, wasmi::Error> {
    fn borrow<'a>(caller: &'a mut Caller<'_, Host>, at: u32, bytes: usize) -> (&'a mut [u8], &'a mut Host) {
        let memory = caller.get_export("memory").and_then(wasmi::Extern::into_memory).expect("the module exports it");
        let (memory, host) = memory.data_and_store_mut(caller);
        (&mut memory[at as usize..][..bytes], host)
    }
    let mut linker = Linker::new(SQLITE.engine());
    linker.func_wrap("host", "read_block", |mut caller: Caller<'_, Host>, number: u32, at: u32| {
        let (to, host) = borrow(&mut caller, at, BLOCK_BYTES);
        let block = host.map().block(number);
        to.copy_from_slice(block.as_deref().unwrap_or(ZEROS));
        if host.image.is_empty() {
            host.schema.push((number, block));
        }
    })?;
    linker.func_wrap("host", "write_block", |mut caller: Caller<'_, Host>, number: u32, at: u32| {
        let (block, host) = borrow(&mut caller, at, BLOCK_BYTES);
        host.map().set_block(number, (block != ZEROS).then(|| (&*block).into()));
    })?;
    linker.func_wrap("host", "random_bytes", |mut caller: Caller<'_, Host>, at: u32, count: u32| {
        let (to, host) = borrow(&mut caller, at, count as usize);
        to.iter_mut().zip(host.map().time_and_seed().1.to_le_bytes().iter().cycle()).for_each(|(to, byte)| *to = *byte);
    })?;
    linker.func_wrap("host", "time_ms", |caller: Caller<'_, Host>| caller.data().map().time_and_seed().0)?;
    Ok(linker)
}
