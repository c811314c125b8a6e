//! SQLite as a core WebAssembly module, `wit/sqlite/sqlite.wasm`. Nodes and the test hosts of both SDKs run the same bytes.
//!
//! The host writes a [`Call`] into the buffer that [`input`] returns, and calls [`run`]. The imports are in `vfs.rs`.
//!
//! All state is in linear memory below [`heap_end`]. So a node can copy that range after [`Call::Open`], and put the copy back
//! before each request (`host/guest/src/sql/sandbox.rs`).

mod connection;
mod heap;
mod migrations;
mod statement;
// Included by path, so that the module's bytes don't depend on the rest of the SDK.
#[expect(dead_code, reason = "the SDK uses the rest")]
#[path = "../../../wit/contract/src/sql/types.rs"]
mod types;
mod vfs;
#[expect(dead_code, reason = "the hosts use the rest")]
#[path = "../../../wit/contract/src/sql/wire.rs"]
mod wire;

use std::cell::RefCell;

use connection::Connection;
use types::{Rows, SqlError};
use wire::{Call, Response, Wire as _};

thread_local! {
    /// The call, and then its response.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    static CONNECTION: RefCell<Option<Connection>> = const { RefCell::new(None) };
}

/// Returns the address of a buffer for a call of this size.
#[unsafe(no_mangle)]
pub extern "C" fn input(bytes: usize) -> *mut u8 {
    BUFFER.with_borrow_mut(|buffer| {
        *buffer = vec![0; bytes];
        buffer.as_mut_ptr()
    })
}

/// Executes the call. Returns the address of the response in the upper 32 bits, and its size in the lower ones.
#[unsafe(no_mangle)]
pub extern "C" fn run() -> u64 {
    let call = Call::from_bytes(&BUFFER.take()).expect("the host has encoded it");
    BUFFER.set(CONNECTION.with_borrow_mut(|connection| respond(connection, call)).to_bytes());
    BUFFER.with_borrow(|buffer| (buffer.as_ptr().addr() as u64) << 32 | buffer.len() as u64)
}

/// The address from which on memory is unused.
#[unsafe(no_mangle)]
pub extern "C" fn heap_end() -> usize {
    heap::end()
}

fn respond(connection: &mut Option<Connection>, call: Call) -> Response {
    let Some(connection) = connection else {
        *connection = Some(Connection::open()?);
        // SAFETY: it takes no buffer. The next use seeds the generator again, for its own request.
        unsafe { libsqlite3_sys::sqlite3_randomness(0, std::ptr::null_mut()) };
        return Ok(Rows::default());
    };
    match call {
        Call::Open => Ok(Rows::default()),
        Call::Execute { statements, parameters, may_write } => connection.execute(&statements, &parameters, may_write),
        Call::Commit => {
            connection.commit().map(|()| Rows { changes: connection.only_deleted.unwrap_or(0), ..Rows::default() })
        }
        Call::Migrate { migrations, baseline } => migrations::apply(connection, &migrations, baseline),
    }
}

fn error(code: i32, message: impl std::fmt::Display) -> SqlError {
    SqlError::new(code.cast_unsigned(), message)
}
