//! The store keys of records and index entries, shared by the SDK and by `raftlet data`.
//!
//! | Key | Value |
//! |---|---|
//! | `TABLE 0x00 KEY` | The record, as JSON |
//! | `TABLE 0x01 INDEX 0x00 VALUE KEY` | The record's store key |
//! | `TABLE 0x01 0xff ...` | The state of index maintenance. No index name contains this byte |
//!
//! `KEY` and `VALUE` are encoded with `storekey`, which preserves their order.

/// Follows a table's name in the keys of its records.
pub const RECORD: u8 = 0;
/// Follows a table's name in the keys of its index entries.
pub const INDEX: u8 = 1;

/// The type of a primary key, as far as it can be shown as JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyType {
    /// A string.
    Text,
    /// `bool`
    Bool,
    /// An integer.
    Integer {
        /// Its size: 1 to 16.
        bytes: usize,
        /// Whether it can be negative.
        is_signed: bool,
    },
    /// An `Option`, shown as `null` or its content.
    Optional(Box<KeyType>),
    /// A tuple, shown as an array.
    Tuple(Vec<KeyType>),
}

impl KeyType {
    /// Parses the output of [`std::any::type_name`]. Returns `None` for other types than those listed.
    pub fn of(name: &str) -> Option<KeyType> {
        let mut rest = name;
        KeyType::parse(&mut rest).filter(|_| rest.is_empty())
    }

    fn parse(rest: &mut &str) -> Option<KeyType> {
        let skip = |rest: &mut &str, text: &str| rest.strip_prefix(text).map(|after| *rest = after).is_some();
        if skip(rest, "(") {
            let mut parts = Vec::new();
            while !skip(rest, ")") {
                parts.push(KeyType::parse(rest)?);
                *rest = rest.trim_start_matches([',', ' ']);
            }
            return Some(KeyType::Tuple(parts));
        }
        if skip(rest, "core::option::Option<") {
            let inner = KeyType::parse(rest)?;
            return skip(rest, ">").then(|| KeyType::Optional(Box::new(inner)));
        }
        let name;
        (name, *rest) = rest.split_at(rest.find([',', ')', '>']).unwrap_or(rest.len()));
        match name {
            "alloc::string::String" | "&str" => Some(KeyType::Text),
            "bool" => Some(KeyType::Bool),
            _ => {
                let bits: usize = name.strip_prefix(['u', 'i'])?.parse().ok()?;
                let integer = KeyType::Integer { bytes: bits / 8, is_signed: name.starts_with('i') };
                [8, 16, 32, 64, 128].contains(&bits).then_some(integer)
            }
        }
    }

    /// Decodes a key to JSON. Returns `None` if the bytes are not a key of this type.
    pub fn to_json(&self, mut key: &[u8]) -> Option<String> {
        self.read(&mut key).filter(|_| key.is_empty())
    }

    /// Decodes the first value in `rest`, and advances past it.
    pub fn read(&self, rest: &mut &[u8]) -> Option<String> {
        match self {
            KeyType::Text => {
                let mut text = Vec::new();
                loop {
                    match *rest.split_off_first()? {
                        0 => return str::from_utf8(&text).ok().map(quoted),
                        1 => text.push(*rest.split_off_first().filter(|escaped| **escaped <= 1)?),
                        byte => text.push(byte),
                    }
                }
            }
            KeyType::Bool => read_flag(rest).map(|flag| flag.to_string()),
            KeyType::Integer { bytes, is_signed } => {
                let number = rest.split_off(..*bytes)?.iter().fold(0, |number, byte| number << 8 | u128::from(*byte));
                let zero = if *is_signed { 1 << (8 * bytes - 1) } else { 0 };
                Some(format!("{}{}", if number < zero { "-" } else { "" }, number.abs_diff(zero)))
            }
            KeyType::Optional(inner) if read_flag(rest)? => inner.read(rest),
            KeyType::Optional(_) => Some("null".into()),
            KeyType::Tuple(parts) => {
                let parts: Option<Vec<String>> = parts.iter().map(|part| part.read(rest)).collect();
                Some(format!("[{}]", parts?.join(",")))
            }
        }
    }
}

fn read_flag(rest: &mut &[u8]) -> Option<bool> {
    rest.split_off_first().filter(|byte| matches!(byte, 2 | 3)).map(|byte| *byte == 3)
}

fn quoted(text: &str) -> String {
    let mut json = String::from('"');
    for char in text.chars() {
        match char {
            '"' | '\\' => json.extend(['\\', char]),
            _ if char.is_control() => json += &format!("\\u{:04x}", u32::from(char)),
            _ => json.push(char),
        }
    }
    json + "\""
}

/// Formats an encoded primary key as JSON, in the form that `raftlet data` accepts. A key that can't be decoded is shown
/// as `{"hex":"…"}`.
pub fn key_json(key_type: Option<&KeyType>, key: &[u8]) -> String {
    key_type.and_then(|key_type| key_type.to_json(key)).unwrap_or_else(|| format!("{{\"hex\":\"{}\"}}", to_hex(key)))
}

/// Formats bytes in lowercase hexadecimal.
pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The inverse of [`to_hex`].
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.chars().map(|digit| digit.to_digit(16)).collect::<Option<Vec<u32>>>()?;
    let pairs = digits.len().is_multiple_of(2).then(|| digits.chunks(2))?;
    Some(pairs.map(|pair| (pair[0] << 4 | pair[1]) as u8).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check<K: storekey::Encode + serde::Serialize + serde::de::DeserializeOwned + PartialEq>(key: K) {
        let key_type = KeyType::of(std::any::type_name::<K>()).unwrap();
        let encoded = storekey::encode_vec(&key).unwrap();
        let json = key_type.to_json(&encoded).unwrap();
        assert!(serde_json::from_str::<K>(&json).unwrap() == key, "{json}");
        assert_eq!(key_type.to_json(&encoded[..encoded.len() - 1]), None);
        assert_eq!(key_type.to_json(&[&encoded[..], &[0]].concat()), None);
    }

    proptest! {
        #[test]
        fn a_decoded_key_is_the_json_of_the_original(
            text in "[\0\u{1}\u{2}\n\"\\\\aä\u{7f}\u{10ffff}]{0,4}",
            numbers: (u8, i8, i32, u64, i128, u128),
            others: (Option<(bool, i16)>, (u16,)),
        ) {
            check(text.clone());
            check(numbers.3);
            check((numbers, text, others));
            check((i128::MIN, i128::MAX, u128::MAX, i8::MIN));
        }
    }

    #[test]
    fn other_types_are_shown_in_hexadecimal() {
        for name in ["f64", "usize", "u0", "shop::Id", "alloc::vec::Vec<u8>", "(u8, [u8; 2])", "(u8", "u8)", ""] {
            assert_eq!(key_json(KeyType::of(name).as_ref(), &[1, 171]), r#"{"hex":"01ab"}"#, "{name}");
        }
    }
}
