//! The conversions of keys. `tests/tests/features/data.rs` tests exports and imports on a cluster.

use raftlet_contract::record_keys::{KeyType, key_json};

use super::keys::{as_json, bytes_json, encode, infer, json_bytes, typed};

#[test]
fn encoding_a_key_is_the_inverse_of_decoding_it() {
    for (name, keys) in [
        ("u8", &["0", "255"][..]),
        ("i64", &["-9223372036854775808", "-1", "0", "9223372036854775807"]),
        ("u128", &["340282366920938463463374607431768211455"]),
        ("i128", &["-170141183460469231731687303715884105728"]),
        ("alloc::string::String", &[r#""""#, r#""a\u0000\u0001\"ä""#]),
        ("(bool, core::option::Option<u16>, (i8,))", &["[true,null,[-3]]", "[false,7,[0]]"]),
    ] {
        let key_type = KeyType::of(name);
        for json in keys {
            assert_eq!(key_json(key_type.as_ref(), &encode(key_type.as_ref(), json).unwrap()), *json);
        }
    }
    for (name, json) in
        [("u8", "256"), ("u8", "-1"), ("i8", "128"), ("i8", "-129"), ("u64", "1.0"), ("(u8, u8)", "[1]")]
    {
        assert!(encode(KeyType::of(name).as_ref(), json).unwrap_err().starts_with("a key of this table is"), "{json}");
    }
}

#[test]
fn the_type_of_an_undeclared_key_is_found_from_the_record() {
    for (name, key, record) in [
        ("u64", "0", r#"{"id":0}"#),
        ("u64", "7", r#"{"id":7,"count":0}"#),
        ("i32", "-7", r#"{"id":-7}"#),
        ("alloc::string::String", r#""ann""#, r#"{"name":"Ann"}"#),
        ("(alloc::string::String, u32)", r#"["show",12]"#, r#"{"event":"show","seat":12}"#),
    ] {
        let key_type = KeyType::of(name);
        assert_eq!(infer(&encode(key_type.as_ref(), key).unwrap(), record), key_type, "{name} {key}");
    }
    assert_eq!(infer(&[0, 0, 0, 9], "{}"), None);
}

#[test]
fn arbitrary_bytes_round_trip_and_only_exact_json_is_embedded() {
    for bytes in [&b""[..], b"a\0\n", b"\xff\xfe", b"\"quoted\"", b"{\"hex\":\"00\"}"] {
        assert_eq!(json_bytes(&typed(&bytes_json(bytes), true)).unwrap(), bytes);
    }
    assert_eq!(json_bytes(&typed("orders/1", true)).unwrap(), b"orders/1");
    assert_eq!(as_json(b"{\"n\": 1e400}"), Some("{\"n\": 1e400}"));
    assert_eq!([&b" 1"[..], b"[1,\n2]", b"", b"text", b"\"\xff\""].map(as_json), [None; 5]);
}
