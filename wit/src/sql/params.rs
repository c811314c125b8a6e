//! Converts Rust values to the parameters of a statement.

use super::{Parameter, SqlError, Value};

/// `SQLITE_MISMATCH`
pub(super) const MISMATCH: u32 = 20;

/// A value that can be bound to a placeholder. Bytes become a blob, `bool` becomes 0 or 1, and [`Json`](axum::Json) becomes text.
pub trait ToSql {
    /// Converts the value.
    ///
    /// # Errors
    /// SQLite can't represent it, such as a `u64` above `i64::MAX`.
    fn to_sql(&self) -> Result<Value, SqlError>;
}

/// The parameters of a statement: `()`, a tuple of up to 16 values, or an array, slice or `Vec` of values of one type. For named
/// placeholders, pass a `Vec` of [`Parameter`]s.
pub trait Params {
    /// Converts the values.
    ///
    /// # Errors
    /// See [`ToSql`].
    fn into_parameters(self) -> Result<Vec<Parameter>, SqlError>;
}

macro_rules! to_sql {
    ($($($from:ty),* => |$value:ident| $result:expr;)*) => {$($(
        impl ToSql for $from {
            fn to_sql(&self) -> Result<Value, SqlError> {
                let $value = self;
                Ok($result)
            }
        }
    )*)*};
}

to_sql! {
    i64 => |number| Value::Integer(*number);
    bool, i8, i16, i32, u8, u16, u32 => |number| Value::Integer((*number).into());
    u64, usize, isize => |number| Value::Integer((*number).try_into().map_err(|_| too_large(number))?);
    f32 => |number| Value::Real((*number).into());
    f64 => |number| Value::Real(*number);
    str, String, char => |text| Value::Text(text.to_string());
    [u8], Vec<u8>, axum::body::Bytes => |bytes| Value::Blob(bytes.to_vec());
    Value => |value| value.clone();
}

fn too_large(number: impl std::fmt::Display) -> SqlError {
    SqlError::new(MISMATCH, format_args!("{number} is too large for SQLite, whose integers are signed"))
}

impl<const N: usize> ToSql for [u8; N] {
    fn to_sql(&self) -> Result<Value, SqlError> {
        self[..].to_sql()
    }
}

impl<T: ToSql + ?Sized> ToSql for &T {
    fn to_sql(&self) -> Result<Value, SqlError> {
        T::to_sql(self)
    }
}

impl<T: ToSql> ToSql for Option<T> {
    fn to_sql(&self) -> Result<Value, SqlError> {
        self.as_ref().map_or(Ok(Value::Null), T::to_sql)
    }
}

impl<T: serde::Serialize> ToSql for axum::Json<T> {
    fn to_sql(&self) -> Result<Value, SqlError> {
        serde_json::to_string(&self.0).map(Value::Text).map_err(|error| SqlError::new(MISMATCH, error))
    }
}

fn positional(value: &impl ToSql) -> Result<Parameter, SqlError> {
    Ok(Parameter { name: String::new(), value: value.to_sql()? })
}

impl Params for Vec<Parameter> {
    fn into_parameters(self) -> Result<Vec<Parameter>, SqlError> {
        Ok(self)
    }
}

impl<T: ToSql> Params for &[T] {
    fn into_parameters(self) -> Result<Vec<Parameter>, SqlError> {
        self.iter().map(positional).collect()
    }
}

impl<T: ToSql> Params for Vec<T> {
    fn into_parameters(self) -> Result<Vec<Parameter>, SqlError> {
        self[..].into_parameters()
    }
}

impl<T: ToSql, const N: usize> Params for [T; N] {
    fn into_parameters(self) -> Result<Vec<Parameter>, SqlError> {
        self[..].into_parameters()
    }
}

macro_rules! tuples {
    () => {
        impl Params for () {
            fn into_parameters(self) -> Result<Vec<Parameter>, SqlError> {
                Ok(Vec::new())
            }
        }
    };
    ($first:ident $($rest:ident)*) => {
        impl<$first: ToSql, $($rest: ToSql),*> Params for ($first, $($rest),*) {
            #[expect(non_snake_case, reason = "the variables are named after their types")]
            fn into_parameters(self) -> Result<Vec<Parameter>, SqlError> {
                let ($first, $($rest),*) = self;
                Ok(vec![positional(&$first)?, $(positional(&$rest)?),*])
            }
        }
        tuples!($($rest)*);
    };
}

tuples!(A B C D E F G H I J K L M N O P);
