//! Finds the values that JSON can't hold. `serde_json` writes them as `null` without an error.

use std::fmt::Display;

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::Error;

/// Rejects a value that contains NaN, infinity, or `Some` around something that is written as `null`.
pub(super) fn check(value: &impl Serialize) -> Result<(), String> {
    value.serialize(Checker).map(drop).map_err(|error| error.to_string())
}

/// Its result says whether the value is written as `null`.
struct Checker;

macro_rules! accept {
    ($($method:ident($($parameter:ty),*) -> $result:ty = $value:expr;)*) => {$(
        fn $method(self, $(_: $parameter),*) -> Result<$result, Error> {
            Ok($value)
        }
    )*};
}

impl Serializer for Checker {
    type Ok = bool;
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    accept! {
        serialize_bool(bool) -> bool = false;
        serialize_i8(i8) -> bool = false;
        serialize_i16(i16) -> bool = false;
        serialize_i32(i32) -> bool = false;
        serialize_i64(i64) -> bool = false;
        serialize_i128(i128) -> bool = false;
        serialize_u8(u8) -> bool = false;
        serialize_u16(u16) -> bool = false;
        serialize_u32(u32) -> bool = false;
        serialize_u64(u64) -> bool = false;
        serialize_u128(u128) -> bool = false;
        serialize_char(char) -> bool = false;
        serialize_str(&str) -> bool = false;
        serialize_bytes(&[u8]) -> bool = false;
        serialize_none() -> bool = true;
        serialize_unit() -> bool = true;
        serialize_unit_struct(&'static str) -> bool = true;
        serialize_unit_variant(&'static str, u32, &'static str) -> bool = false;
        serialize_seq(Option<usize>) -> Self = Checker;
        serialize_tuple(usize) -> Self = Checker;
        serialize_tuple_struct(&'static str, usize) -> Self = Checker;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> Self = Checker;
        serialize_map(Option<usize>) -> Self = Checker;
        serialize_struct(&'static str, usize) -> Self = Checker;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> Self = Checker;
    }

    fn serialize_f32(self, value: f32) -> Result<bool, Error> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<bool, Error> {
        match value {
            _ if value.is_finite() => Ok(false),
            _ if value.is_nan() => Err(Error::custom("JSON can't hold NaN")),
            _ => Err(Error::custom("JSON can't hold infinity")),
        }
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<bool, Error> {
        if value.serialize(self)? {
            Err(Error::custom("`Some` of a null value would be read as `None`"))
        } else {
            Ok(false)
        }
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<bool, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<bool, Error> {
        value.serialize(self).map(|_| false)
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Result<bool, Error> {
        Ok(false)
    }
}

macro_rules! elements {
    ($($trait:ident: $($method:ident),+;)*) => {$(
        impl ser::$trait for Checker {
            type Ok = bool;
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                value.serialize(Checker).map(drop)
            })+

            fn end(self) -> Result<bool, Error> {
                Ok(false)
            }
        }
    )*};
}

elements! {
    SerializeSeq: serialize_element;
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
    SerializeMap: serialize_key, serialize_value;
}

macro_rules! fields {
    ($($trait:ident),*) => {$(
        impl ser::$trait for Checker {
            type Ok = bool;
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), Error> {
                value.serialize(Checker).map(drop).map_err(|error| in_field(name, &error))
            }

            fn end(self) -> Result<bool, Error> {
                Ok(false)
            }
        }
    )*};
}

fields!(SerializeStruct, SerializeStructVariant);

fn in_field(name: &str, error: &Error) -> Error {
    Error::custom(format_args!("in the field {name}: {error}"))
}
