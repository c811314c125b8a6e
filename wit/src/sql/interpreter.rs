//! Runs the SQLite of the cluster (`sqlite.wasm`) in native tests, with an interpreter. Each request gets a new instance.

use std::sync::LazyLock;

use wasmi::{Caller, Engine, Instance, Linker, Module};

use super::wire::{BLOCK_BYTES, Call, Response, Wire as _};
use super::{Parameter, SqlError};
use crate::guest::Store;
use crate::guest::memory::Map;

static SQLITE: LazyLock<Module> = LazyLock::new(|| {
    Module::new(&Engine::default(), include_bytes!("../../sqlite/sqlite.wasm")).expect("the module is valid")
});

/// The connection of one request. It must not keep its map alive, which owns it.
pub(crate) struct Connection {
    sandbox: wasmi::Store<Option<Map>>,
    instance: Instance,
}

pub(super) fn execute(store: &Store, statements: &str, parameters: Vec<Parameter>) -> Response {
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

fn call(store: &Store, call: &Call) -> Response {
    let map = store.map();
    let mut connection = map.take_connection().map_or_else(|| Connection::open(map), Ok)?;
    let response = connection.exchange(map, call);
    map.put_connection(connection);
    response
}

impl Connection {
    fn open(map: &Map) -> Result<Connection, SqlError> {
        let mut sandbox = wasmi::Store::new(SQLITE.engine(), None);
        let instance = linker().and_then(|linker| linker.instantiate_and_start(&mut sandbox, &SQLITE));
        let mut connection = Connection { instance: instance.expect("the imports are those of the module"), sandbox };
        connection.exchange(map, &Call::Open).map(|_| connection)
    }

    fn exchange(&mut self, map: &Map, call: &Call) -> Response {
        let (Connection { sandbox, instance }, call) = (self, call.to_bytes());
        *sandbox.data_mut() = Some(map.clone());
        let memory = instance.get_memory(&*sandbox, "memory").expect("the module exports it");
        let mut run = || {
            let at = instance.get_typed_func::<u32, u32>(&*sandbox, "input")?.call(&mut *sandbox, call.len() as u32)?;
            memory.write(&mut *sandbox, at as usize, &call)?;
            instance.get_typed_func::<(), u64>(&*sandbox, "run")?.call(&mut *sandbox, ())
        };
        let place = run().unwrap_or_else(|error| panic!("SQLite has trapped: {error}"));
        *sandbox.data_mut() = None;
        let response = &memory.data(&*sandbox)[(place >> 32) as usize..][..place as u32 as usize];
        Response::from_bytes(response).expect("the module has encoded it")
    }
}

fn linker() -> Result<Linker<Option<Map>>, wasmi::Error> {
    type Host<'a> = Caller<'a, Option<Map>>;
    fn borrow<'a>(host: &'a mut Host<'_>, at: u32, bytes: usize) -> (&'a mut [u8], &'a Map) {
        let memory = host.get_export("memory").and_then(wasmi::Extern::into_memory).expect("the module exports it");
        let (memory, map) = memory.data_and_store_mut(host);
        (&mut memory[at as usize..][..bytes], map.as_ref().expect("a call is running"))
    }
    let mut linker = Linker::new(SQLITE.engine());
    linker.func_wrap("host", "read_block", |mut host: Host<'_>, number: u32, at: u32| {
        let (to, map) = borrow(&mut host, at, BLOCK_BYTES);
        to.copy_from_slice(map.block(number).as_deref().unwrap_or(&[0; BLOCK_BYTES]));
    })?;
    linker.func_wrap("host", "write_block", |mut host: Host<'_>, number: u32, at: u32| {
        let (block, map) = borrow(&mut host, at, BLOCK_BYTES);
        map.set_block(number, (*block != [0; BLOCK_BYTES]).then(|| (&*block).into()));
    })?;
    linker.func_wrap("host", "random_bytes", |mut host: Host<'_>, at: u32, count: u32| {
        let (to, map) = borrow(&mut host, at, count as usize);
        to.iter_mut().zip(map.time_and_seed().1.to_le_bytes().iter().cycle()).for_each(|(to, byte)| *to = *byte);
    })?;
    linker
        .func_wrap("host", "time_ms", |host: Host<'_>| host.data().as_ref().map_or(0, |map| map.time_and_seed().0))?;
    Ok(linker)
}
