//! The interface `crypto`, called by a module: the shared vectors, the prices and the limits.

use std::alloc::{GlobalAlloc, Layout, System};

use serde_json::Value;

use super::assemble::Guest;
use super::*;

/// The size of Argon2's memory that this test binary can't allocate.
const UNALLOCATABLE_KIB: u32 = 9_996;

struct FailingAllocator;

// SAFETY: it is the system's allocator, except that it may return null.
unsafe impl GlobalAlloc for FailingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() == (UNALLOCATABLE_KIB as usize) << 10 {
            std::ptr::null_mut()
        } else {
            unsafe { System.alloc(layout) }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { System.dealloc(block, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: FailingAllocator = FailingAllocator;

#[derive(Clone)]
enum Argument {
    Number(u32),
    Bytes(Vec<u8>),
    /// So many bytes from the start of the memory.
    Long(u32),
}
use Argument::{Bytes, Long, Number};

type Call = (&'static str, Vec<Argument>);

/// A module whose command makes the calls, and stores the result of each under its number.
fn calling(calls: &[Call]) -> Guest {
    let mut guest = Guest { memory: "(memory (export \"memory\") 1100)".into(), ..Guest::new("") };
    let mut free = 0x8_0000;
    for (number, (function, arguments)) in calls.iter().enumerate() {
        let flat = arguments.iter().flat_map(|argument| match argument {
            Number(number) => vec![*number],
            Long(bytes) => vec![0, *bytes],
            Bytes(bytes) => {
                let text: String = bytes.iter().map(|byte| format!("\\{byte:02x}")).collect();
                guest.more += &format!("(data (i32.const {free}) \"{text}\")");
                free += bytes.len() as u32;
                vec![free - bytes.len() as u32, bytes.len() as u32]
            }
        });
        let flat: Vec<String> = flat.map(|number| format!("(i32.const {number})")).collect();
        let (types, flat) = ("i32 ".repeat(flat.len()), flat.concat());
        let (signature, call, value) = if function.starts_with("verify") {
            let call = format!("(i32.store (i32.const 32) (call ${function} {flat}))");
            (format!("(param {types}) (result i32)"), call, "(i32.const 32) (i32.const 1)")
        } else {
            let call = format!("(call ${function} {flat} (i32.const 32))");
            (format!("(param {types} i32)"), call, "(i32.load (i32.const 32)) (i32.load (i32.const 36))")
        };
        let import = format!(r#"(import "raftlet:machine/crypto@0.1.0" "{function}" (func ${function} {signature}))"#);
        if !guest.imports.contains(&import) {
            guest.imports += &import;
        }
        guest.command += &format!(
            "{call} (i32.store (i32.const 16) (i32.const {number}))
             (call $set (i32.const 16) (i32.const 4) {value} (i32.const 48))"
        );
    }
    guest.command += "(i32.const 0)";
    guest
}

fn outcome(call: &Call, limits: Limits) -> Result<String, LocalFault> {
    let module = calling(std::slice::from_ref(call)).module(limits);
    let (replies, _) = module.apply_on(valid(&batch_of(1)), &[], ModelStore::default())?;
    Ok(if letters(&replies) == "T" { failure(&replies.into_each()[0]) } else { letters(&replies) })
}

fn hex(value: &Value) -> Vec<u8> {
    hex::decode(value.as_str().unwrap()).unwrap()
}

fn argon2id(password_bytes: u32, salt_bytes: u32, numbers: [u32; 4]) -> Call {
    ("argon2id", [Long(password_bytes), Long(salt_bytes)].into_iter().chain(numbers.map(Number)).collect())
}

#[test]
fn the_host_passes_the_shared_vectors() {
    let vectors: Value = serde_json::from_str(include_str!("../../../../wit/tests/vectors.json")).unwrap();
    let all = |name: &str| vectors[name].as_array().unwrap();
    let text = |value: &Value| Bytes(value.as_str().unwrap().into());
    let number = |value: &Value| Number(value.as_u64().unwrap_or(0) as u32);
    let index = |names: &[&str], value: &Value| names.iter().position(|name| value == name).unwrap() as u32;
    let hash = |vector: &Value| Number(index(&["sha1", "sha256", "sha384", "sha512"], &vector["hash"]));
    let mut cases: Vec<(&Value, Call, Vec<u8>)> = Vec::new();
    for v in all("digests") {
        cases.push((v, ("digest", vec![hash(v), text(&v["message"])]), hex(&v["digest"])));
    }
    for v in all("hmacs") {
        cases.push((v, ("hmac", vec![hash(v), Bytes(hex(&v["key"])), text(&v["message"])]), hex(&v["tag"])));
    }
    for v in all("argon2id") {
        let mut arguments = vec![text(&v["password"]), Bytes(hex(&v["salt"]))];
        arguments.extend(["memoryKib", "passes", "lanes"].map(|name| number(&v[name])));
        arguments.push(Number(hex(&v["output"]).len() as u32));
        cases.push((v, ("argon2id", arguments), hex(&v["output"])));
    }
    for v in all("legacyScrypt") {
        cases.push((v, ("legacy-scrypt", vec![text(&v["password"]), Bytes(hex(&v["salt"]))]), hex(&v["output"])));
    }
    for v in all("signatures") {
        let (key, salt) = (Bytes(hex(&vectors["keys"][v["key"].as_str().unwrap()])), &v["pssSaltBytes"]);
        let (function, mut arguments) = match v["algorithm"].as_str().unwrap() {
            "rsa" => {
                let is_pss = Number(salt.is_number().into());
                ("verify-rsa", vec![hash(v), is_pss, number(salt), key, Bytes(hex(&v["exponent"]))])
            }
            "ed25519" => ("verify-ed25519", vec![key]),
            _ => ("verify-ecdsa", vec![Number(index(&["p256", "p384"], &v["algorithm"])), hash(v), key]),
        };
        arguments.extend([text(&v["message"]), Bytes(hex(&v["signature"]))]);
        cases.push((v, (function, arguments), vec![index(&["valid", "invalid", "invalid-key"], &v["verdict"]) as u8]));
    }
    let calls: Vec<Call> = cases.iter().map(|(_, call, _)| call.clone()).collect();
    let module = calling(&calls).module(Limits { fuel_per_command: 1_000_000_000, ..Limits::default() });
    assert_eq!(module.level_min(), Feature::HostCryptography.level());
    let (replies, model) = module.apply_on(valid(&batch_of(1)), &[], ModelStore::default()).unwrap();
    assert_eq!(letters(&replies), ".");
    for (number, (vector, _, expected)) in cases.iter().enumerate() {
        assert_eq!(model.get(&(number as u32).to_le_bytes()), Some(&expected[..]), "{vector}");
    }
}

/// Prices are a rule of consensus, so these numbers never change.
#[test]
fn each_function_has_its_price() {
    let ecdsa = |curve| ("verify-ecdsa", vec![Number(curve), Number(1), Long(0), Long(1_000), Long(0)]);
    let rsa = |bytes| ("verify-rsa", vec![Number(1), Number(0), Number(0), Long(bytes), Long(0), Long(0), Long(0)]);
    for (call, price) in [
        (("digest", vec![Number(1), Long(100_000)]), 402_000),
        (("hmac", vec![Number(3), Long(50_000), Long(100_000)]), 602_000),
        (argon2id(0, 16, [1_024, 3, 2, 32]), 2_064 + 1_024 * 4 * 800 + 2 * 20_000),
        (("legacy-scrypt", vec![Long(1_000), Long(100)]), 2_002_000 + 1_000 * 8 + 100 * 128),
        (rsa(256), 3_024 + 256 * 256 * 3),
        (rsa(2_000), 10_000 + 1_024 * 1_024 * 3),
        (ecdsa(0), 6_000 + 400_000),
        (ecdsa(1), 6_000 + 1_200_000),
        (("verify-ed25519", vec![Long(0), Long(1_000), Long(0)]), 6_000 + 100_000),
    ] {
        // Without `fuel_frame` to speak of, which the last command may use too. The rest of the command takes about 1,400.
        let with = |fuel: u64| {
            outcome(&call, Limits { fuel_per_command: fuel - 1_000, fuel_frame: 1_000, ..Limits::default() }).unwrap()
        };
        assert_eq!([with(price + 1_000), with(price + 2_000)], ["F", "."], "{}", call.0);
    }
}

#[test]
fn arguments_are_bounded() {
    let limits = Limits::default();
    for call in [argon2id(65_536, 64, [128, 10, 16, 64]), argon2id(0, 8, [65_536, 1, 1, 4])] {
        assert_eq!(outcome(&call, limits).unwrap(), ".");
    }
    for (call, reason) in [
        (argon2id(65_537, 8, [8, 1, 1, 4]), "the length of the password is 65537, and must be from 0 to 65536"),
        (argon2id(0, 7, [8, 1, 1, 4]), "the length of the salt is 7, and must be from 8 to 64"),
        (argon2id(0, 8, [8, 1, 1, 65]), "the length of the output is 65, and must be from 4 to 64"),
        (argon2id(0, 8, [8, 0, 1, 4]), "the number of passes is 0, and must be from 1 to 10"),
        (argon2id(0, 8, [8, 1, u32::MAX, 4]), "the number of lanes is 4294967295, and must be from 1 to 16"),
        (argon2id(0, 8, [15, 1, 2, 4]), "the memory in KiB is 15, and must be from 16 to 65536"),
        (argon2id(0, 8, [65_537, 1, 1, 4]), "the memory in KiB is 65537, and must be from 8 to 65536"),
        (("hmac", vec![Number(1), Long(1), Long(64 << 20)]), "have 67108865 bytes, 67108864 are allowed"),
        (("digest", vec![Number(4), Long(0)]), "unexpected discriminant"),
    ] {
        let outcome = outcome(&call, limits).unwrap();
        assert!(outcome.ends_with(reason), "{outcome}");
    }
    let small = Guest { memory: Guest::new("").memory, ..calling(&[argon2id(0, 8, [8_196, 1, 1, 4])]) };
    assert_eq!(small.run(Limits { memory_bytes_max: 8 << 20, ..limits }, 1).0, "M");
}

#[test]
fn failed_allocation_is_local_fault_and_fuel_is_charged_first() {
    let call = argon2id(0, 8, [UNALLOCATABLE_KIB, 1, 1, 4]);
    assert!(outcome(&call, Limits::default()).unwrap_err().0.contains("argon2id"));
    let poor = Limits { fuel_per_command: 1_000_000, fuel_frame: 1_000_000, ..Limits::default() };
    assert_eq!(outcome(&call, poor).unwrap(), "F");
}
