//! The host's interface `sql` in the canonical ABI. wit-bindgen would import it into every module, which would then need feature
//! level 4. The host rejects a module whose imports don't match the contract.

use std::mem::MaybeUninit;

use super::{Column, Parameter, Rows, SqlError, Value};
use crate::guest::Store;

#[link(wasm_import_module = "raftlet:machine/sql@0.1.0")]
unsafe extern "C" {
    #[link_name = "execute"]
    fn raw_execute(
        statements: *const u8,
        statements_bytes: usize,
        parameters: *const RawParameter,
        parameter_count: usize,
        result: *mut RawResult<RawRows>,
    );
    #[link_name = "commit"]
    fn raw_commit(result: *mut RawResult<()>);
}

/// `list<T>`, or `string` for bytes.
#[repr(C)]
struct List<T>(*const T, usize);

#[repr(C, u8)]
enum RawValue {
    Null,
    Integer(i64),
    Real(f64),
    Text(List<u8>),
    Blob(List<u8>),
}

#[repr(C)]
struct RawParameter(List<u8>, RawValue);

#[repr(C)]
struct RawColumn(List<u8>, List<u8>);

#[repr(C)]
struct RawRows(List<RawColumn>, List<RawValue>, u64, i64);

#[repr(C, u8)]
#[expect(dead_code, reason = "the host writes it")]
enum RawResult<T> {
    Ok(T),
    Err(u32, List<u8>),
}

impl<T> List<T> {
    fn of(items: &[T]) -> Self {
        List(items.as_ptr(), items.len())
    }

    /// Only for a list that the host has returned.
    fn take(self) -> Vec<T> {
        // SAFETY: the host has allocated it with the module's allocator, for exactly these items.
        unsafe { Vec::from_raw_parts(self.0.cast_mut(), self.1, self.1) }
    }
}

fn text(list: List<u8>) -> String {
    // SAFETY: the host's strings are UTF-8.
    unsafe { String::from_utf8_unchecked(list.take()) }
}

/// # Safety
/// `call` must write the result.
unsafe fn result<T>(call: impl FnOnce(*mut RawResult<T>)) -> Result<T, SqlError> {
    let mut result = MaybeUninit::uninit();
    call(result.as_mut_ptr());
    // SAFETY: see above.
    match unsafe { result.assume_init() } {
        RawResult::Ok(value) => Ok(value),
        RawResult::Err(code, message) => Err(SqlError { code, message: text(message) }),
    }
}

pub(super) fn execute(_: &Store, statements: &str, parameters: Vec<Parameter>) -> Result<Rows, SqlError> {
    let lower = |Parameter { name, value }: &Parameter| {
        let value = match value {
            Value::Null => RawValue::Null,
            Value::Integer(number) => RawValue::Integer(*number),
            Value::Real(number) => RawValue::Real(*number),
            Value::Text(text) => RawValue::Text(List::of(text.as_bytes())),
            Value::Blob(bytes) => RawValue::Blob(List::of(bytes)),
        };
        RawParameter(List::of(name.as_bytes()), value)
    };
    let raw: Vec<_> = parameters.iter().map(lower).collect();
    // SAFETY: the host reads the two lists, and writes the result.
    let RawRows(columns, values, changes, last_insert_rowid) = unsafe {
        result(|result| raw_execute(statements.as_ptr(), statements.len(), raw.as_ptr(), raw.len(), result))
    }?;
    let column = |RawColumn(name, declared_type)| Column { name: text(name), declared_type: text(declared_type) };
    let lift = |value| match value {
        RawValue::Null => Value::Null,
        RawValue::Integer(number) => Value::Integer(number),
        RawValue::Real(number) => Value::Real(number),
        RawValue::Text(list) => Value::Text(text(list)),
        RawValue::Blob(list) => Value::Blob(list.take()),
    };
    let (columns, values) = (columns.take().into_iter().map(column), values.take().into_iter().map(lift));
    Ok(Rows { columns: columns.collect(), values: values.collect(), changes, last_insert_rowid })
}

pub(super) fn commit(_: &Store) -> Result<(), SqlError> {
    // SAFETY: the host writes the result.
    unsafe { result(|result| raw_commit(result)) }
}
