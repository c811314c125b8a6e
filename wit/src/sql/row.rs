//! Deserializes rows with serde.

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;

use super::params::MISMATCH;
use super::{Column, SqlError, Value};

pub(super) fn deserialize<T: DeserializeOwned>(columns: &[Column], values: &[Value]) -> Result<T, SqlError> {
    T::deserialize(Row { columns, values }).map_err(|error| {
        SqlError::new(MISMATCH, format_args!("a row doesn't fit {}: {error}", std::any::type_name::<T>()))
    })
}

#[derive(Clone, Copy)]
struct Row<'a> {
    columns: &'a [Column],
    values: &'a [Value],
}

/// A value, with the name of its column for errors.
#[derive(Clone, Copy)]
struct Cell<'a>(&'a str, &'a Value);

impl<'a> Row<'a> {
    fn cells(self) -> impl Iterator<Item = Cell<'a>> {
        self.columns.iter().zip(self.values).map(|(column, value)| Cell(&column.name, value))
    }

    fn only(self) -> Result<Cell<'a>, Error> {
        match (self.columns, self.values) {
            ([column], [value]) => Ok(Cell(&column.name, value)),
            _ => Err(Error::custom(format_args!("it has {} columns instead of one", self.columns.len()))),
        }
    }
}

macro_rules! of_only_column {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.only()?.$method(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Row<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        MapDeserializer::new(self.cells().map(|cell| (cell.0, cell))).deserialize_any(visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        SeqDeserializer::new(self.cells()).deserialize_any(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.values {
            [Value::Blob(_)] => self.only()?.deserialize_seq(visitor),
            _ => self.deserialize_tuple(self.values.len(), visitor),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.only()?.deserialize_enum(name, variants, visitor)
    }

    of_only_column! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_u8
        deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32 deserialize_f64 deserialize_char
        deserialize_str deserialize_string deserialize_bytes deserialize_byte_buf deserialize_option
    }

    forward_to_deserialize_any!(unit unit_struct map struct identifier ignored_any);
}

impl Cell<'_> {
    fn named<T>(self, result: Result<T, impl std::fmt::Display>) -> Result<T, Error> {
        result.map_err(|error| Error::custom(format_args!("column {}: {error}", self.0)))
    }

    /// A list, map or struct is JSON text. A list may also be the bytes of a blob.
    fn nested<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.1 {
            Value::Text(text) => self
                .named(serde_json::from_str::<serde_json::Value>(text).and_then(|json| json.deserialize_any(visitor))),
            Value::Blob(bytes) => {
                self.named(SeqDeserializer::<_, Error>::new(bytes.iter().copied()).deserialize_any(visitor))
            }
            _ => self.deserialize_any(visitor),
        }
    }
}

impl<'de> Deserializer<'de> for Cell<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.named(match self.1 {
            Value::Null => visitor.visit_unit::<Error>(),
            Value::Integer(number) => visitor.visit_i64(*number),
            Value::Real(number) => visitor.visit_f64(*number),
            Value::Text(text) => visitor.visit_str(text),
            Value::Blob(bytes) => visitor.visit_bytes(bytes),
        })
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.1 {
            Value::Integer(number @ (0 | 1)) => visitor.visit_bool(*number == 1),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if *self.1 == Value::Null { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Value::Text(text) = self.1 else { return self.deserialize_any(visitor) };
        // `Json` has written it if it is quoted or has content.
        let json = serde_json::from_str(text).ok().filter(|_| text.starts_with(['"', '{']));
        self.named(json.unwrap_or_else(|| serde_json::Value::from(&**text)).deserialize_enum(name, variants, visitor))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.nested(visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.nested(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.nested(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.nested(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.nested(visitor)
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct identifier ignored_any
    }
}

impl IntoDeserializer<'_> for Cell<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
