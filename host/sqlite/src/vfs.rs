//! SQLite's operating system: one file whose blocks the host stores, the request's time, and its random numbers. Journals and
//! temporary tables are in memory.
//!
//! - A block of zeros isn't stored. SQLite fills freed pages with zeros (`SQLITE_SECURE_DELETE`), so deleting rows frees space.
//! - The two change counters in the file's header are stored as 0. Otherwise each write would wake all subscribers.
//! - The file's size is that in its header, which SQLite trusts while the counters are equal.

use std::cell::Cell;
use std::ffi::{c_char, c_int, c_void};
use std::ops::Range;
use std::{mem, slice};

use libsqlite3_sys::{self as ffi, SQLITE_OK, sqlite3_file, sqlite3_vfs};

use crate::wire::BLOCK_BYTES;

type Block = [u8; BLOCK_BYTES];

#[link(wasm_import_module = "host")]
unsafe extern "C" {
    /// Fills the block with zeros if it isn't stored.
    safe fn read_block(number: u32, to: &mut Block);
    /// Deletes the block if it has only zeros.
    safe fn write_block(number: u32, from: &Block);
    fn random_bytes(to: *mut c_char, count: c_int);
    safe fn time_ms() -> u64;
}

const CHANGE_COUNTERS: [Range<usize>; 2] = [24..28, 92..96];
/// The Unix epoch, in milliseconds since the start of the Julian period.
const EPOCH_MS: i64 = 210_866_760_000_000;

thread_local! {
    static FILE_BYTES: Cell<Option<u64>> = const { Cell::new(None) };
    static IS_OPENING: Cell<bool> = const { Cell::new(false) };
}

/// Runs the statements that read the schema, so that the connection keeps nothing of the file's size. They see other change
/// counters than later ones, so SQLite always finds the file changed, whether it has grown or not (`PRAGMA data_version`).
pub fn opening<T>(read_schema: impl FnOnce() -> T) -> T {
    IS_OPENING.set(true);
    let result = read_schema();
    IS_OPENING.set(false);
    FILE_BYTES.set(None);
    result
}

fn block(number: u32) -> Block {
    let mut block = [0; BLOCK_BYTES];
    read_block(number, &mut block);
    if number == 0 && IS_OPENING.get() && block[0] != 0 {
        CHANGE_COUNTERS.into_iter().for_each(|counter| block[counter].fill(1));
    }
    block
}

fn file_bytes() -> u64 {
    let bytes = FILE_BYTES.get().unwrap_or_else(|| {
        let header = block(0);
        // 1 stands for 65,536.
        let page_bytes = u64::from(header[16]) << 8 | u64::from(header[17]) << 16;
        page_bytes * u64::from(u32::from_be_bytes([header[28], header[29], header[30], header[31]]))
    });
    FILE_BYTES.set(Some(bytes));
    bytes
}

/// Splits a range of the file at the blocks' boundaries. Returns each block's number, and the part of it that is in the range.
fn parts(range: Range<u64>) -> impl Iterator<Item = (u32, Range<usize>)> {
    const SIZE: u64 = BLOCK_BYTES as u64;
    (range.start / SIZE..range.end.div_ceil(SIZE)).map(move |number| {
        let start = number * SIZE;
        (number as u32, range.start.saturating_sub(start) as usize..(range.end - start).min(SIZE) as usize)
    })
}

unsafe extern "C" fn read(_: *mut sqlite3_file, to: *mut c_void, count: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes a buffer of that size.
    let mut rest = unsafe { slice::from_raw_parts_mut(to.cast::<u8>(), count as usize) };
    let end = offset as u64 + count as u64;
    for (number, part) in parts(offset as u64..end) {
        let to = rest.split_off_mut(..part.len()).expect("the parts add up");
        match to.try_into() {
            Ok(whole) if number > 0 => read_block(number, whole),
            _ => to.copy_from_slice(&block(number)[part]),
        }
    }
    if end > file_bytes() { ffi::SQLITE_IOERR_SHORT_READ } else { SQLITE_OK }
}

unsafe extern "C" fn write(_: *mut sqlite3_file, from: *const c_void, count: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes a buffer of that size.
    let mut rest = unsafe { slice::from_raw_parts(from.cast::<u8>(), count as usize) };
    let end = offset as u64 + count as u64;
    FILE_BYTES.set(Some(file_bytes().max(end)));
    for (number, part) in parts(offset as u64..end) {
        let from = rest.split_off(..part.len()).expect("the parts add up");
        match from.try_into() {
            Ok(whole) if number > 0 => write_block(number, whole),
            _ => {
                let mut block = block(number);
                block[part].copy_from_slice(from);
                if number == 0 {
                    CHANGE_COUNTERS.into_iter().for_each(|counter| block[counter].fill(0));
                }
                write_block(number, &block);
            }
        }
    }
    SQLITE_OK
}

extern "C" fn truncate(_: *mut sqlite3_file, bytes: i64) -> c_int {
    for (number, part) in parts(bytes as u64..file_bytes().max(bytes as u64)) {
        let mut block = block(number);
        block[part].fill(0);
        write_block(number, &block);
    }
    FILE_BYTES.set(Some(bytes as u64));
    SQLITE_OK
}

unsafe extern "C" fn file_size(_: *mut sqlite3_file, bytes: *mut i64) -> c_int {
    // SAFETY: SQLite passes the address of its variable.
    unsafe { bytes.write(file_bytes() as i64) };
    SQLITE_OK
}

unsafe extern "C" fn is_reserved(_: *mut sqlite3_file, result: *mut c_int) -> c_int {
    // SAFETY: as above.
    unsafe { result.write(0) };
    SQLITE_OK
}

extern "C" fn zero(_: *mut sqlite3_file) -> c_int {
    0
}

extern "C" fn ignore(_: *mut sqlite3_file, _: c_int) -> c_int {
    SQLITE_OK
}

extern "C" fn control(_: *mut sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

static FILE: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(zero),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(ignore),
    xFileSize: Some(file_size),
    xLock: Some(ignore),
    xUnlock: Some(ignore),
    xCheckReservedLock: Some(is_reserved),
    xFileControl: Some(control),
    xSectorSize: Some(zero),
    xDeviceCharacteristics: Some(zero),
    // SAFETY: the other fields are optional functions.
    ..unsafe { mem::zeroed() }
};

unsafe extern "C" fn open(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    _: *mut c_int,
) -> c_int {
    if flags & ffi::SQLITE_OPEN_MAIN_DB == 0 {
        return ffi::SQLITE_CANTOPEN;
    }
    // SAFETY: SQLite has allocated it.
    unsafe { (*file).pMethods = &raw const FILE };
    SQLITE_OK
}

extern "C" fn delete(_: *mut sqlite3_vfs, _: *const c_char, _: c_int) -> c_int {
    SQLITE_OK
}

unsafe extern "C" fn exists(_: *mut sqlite3_vfs, _: *const c_char, _: c_int, result: *mut c_int) -> c_int {
    // SAFETY: SQLite passes the address of its variable.
    unsafe { result.write(0) };
    SQLITE_OK
}

unsafe extern "C" fn full_path(_: *mut sqlite3_vfs, _: *const c_char, _: c_int, to: *mut c_char) -> c_int {
    // SAFETY: the buffer has `mxPathname` bytes.
    unsafe { to.copy_from(c"db".as_ptr(), 3) };
    SQLITE_OK
}

unsafe extern "C" fn randomness(_: *mut sqlite3_vfs, count: c_int, to: *mut c_char) -> c_int {
    // SAFETY: SQLite passes a buffer of that size.
    unsafe { random_bytes(to, count) };
    count
}

unsafe extern "C" fn time(_: *mut sqlite3_vfs, to: *mut i64) -> c_int {
    // SAFETY: SQLite passes the address of its variable.
    unsafe { to.write(EPOCH_MS + time_ms() as i64) };
    SQLITE_OK
}

/// SQLite calls this when it is initialized.
#[cfg_attr(target_arch = "wasm32", unsafe(no_mangle))]
#[cfg_attr(not(target_arch = "wasm32"), expect(dead_code, reason = "the native library has its own"))]
extern "C" fn sqlite3_os_init() -> c_int {
    let vfs = sqlite3_vfs {
        iVersion: 2,
        szOsFile: size_of::<sqlite3_file>() as c_int,
        mxPathname: 16,
        zName: c"store".as_ptr(),
        xOpen: Some(open),
        xDelete: Some(delete),
        xAccess: Some(exists),
        xFullPathname: Some(full_path),
        xRandomness: Some(randomness),
        xCurrentTimeInt64: Some(time),
        // SAFETY: the other fields are pointers and optional functions.
        ..unsafe { mem::zeroed() }
    };
    // SAFETY: it is never freed.
    unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(vfs)), 1) }
}
