//! Validation of modules and of their descriptions.

use wit_component::StringEncoding;

use super::assemble::{CONTRACT, Guest, mark_and};
use super::*;

fn compile_error(bytes: &[u8]) -> String {
    ENGINE.load(bytes, Limits::default(), false).unwrap_err().to_string()
}

#[test]
fn a_core_module_and_its_component_are_both_hosted() {
    let core = mark_and(&[], "").core();
    let component = encode(&core).unwrap();
    for (bytes, is_core) in [(&core, true), (&component, false)] {
        let module = ENGINE.load(bytes, Limits::default(), false).unwrap();
        assert_eq!(module.inspection().is_core, is_core);
        assert_eq!(module.digest(), blake3::hash(bytes).as_bytes());
        assert_eq!((module.description().name.as_str(), module.description().schema), ("test", 9));
        let (replies, _) = module.apply_on(valid(&batch_of(2)), &[], ModelStore::default()).unwrap();
        assert_eq!(letters(&replies), "..");
    }
}

#[test]
fn a_core_module_may_have_to_be_initialized() {
    // wit-component has it called before anything else.
    let initialized = "(func (export \"_initialize\") (i32.store (i32.const 144) (i32.const 5)))";
    let guest = Guest { more: initialized.into(), ..mark_and(&[], "") };
    assert_eq!(guest.run(Limits::default(), 2).0, "..");
}

/// The types look the same as a core module's.
#[test]
fn other_types_with_same_core_signature_are_rejected() {
    let other = CONTRACT.replace("batch: list<u8>", "batch: string");
    assert_ne!(other, CONTRACT);
    let core = mark_and(&[], "").core_of(&other, StringEncoding::UTF8);
    assert!(matches!(ENGINE.load(&core, Limits::default(), false), Err(ModuleError::Types(_))));
}

#[test]
fn a_failure_of_describe_shows_the_panic_message_or_the_limit() {
    let panic = "(call $log (i32.const 0) (i32.const 1024) (i32.const 4)) unreachable";
    for (describe, expected) in [(panic, "unreachable executed; test"), ("(call $forever)", "; fuel_frame is ")] {
        let error = compile_error(&Guest { describe: describe.into(), ..mark_and(&[], "") }.core());
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_description_is_bounded_and_utf8() {
    // Two routes, of three strings each that are all the same 3 MiB: more than twice the memory there may be.
    let routes = "(i32.store (i32.const 148) (i32.const 256)) (i32.store (i32.const 152) (i32.const 2))";
    let strings: String =
        (0..6).map(|at| format!("(i32.store (i32.const {}) (i32.const 0x300000))", 260 + 8 * at)).collect();
    let limits = Limits { memory_bytes_max: 8 << 20, ..Limits::default() };
    let not_utf8 = "(i32.store (i32.const 1024) (i32.const -1))";
    for (more, is_valid) in [("", true), (routes, true), (&format!("{routes} {strings}"), false), (not_utf8, false)] {
        let guest = Guest { describe: more.into(), ..mark_and(&[], "") };
        let core = guest.core();
        for bytes in [&core, &encode(&core).unwrap()] {
            let described = ENGINE.load(bytes, limits, false);
            assert_eq!(described.is_ok(), is_valid, "{more}: {:?}", described.err());
        }
    }
}

/// The limit applies only to new modules, because another release may have accepted one that is already in the log.
#[test]
fn description_size_of_new_module_is_limited() {
    let routes = |count: u32, summary_bytes: u32| {
        // Nothing is written there: each route has an empty method and path, and a summary of zeros.
        let place = "(i32.store (i32.const 148) (i32.const 0x200000))";
        let summary =
            |at: u32| format!("(i32.store (i32.const {}) (i32.const {summary_bytes}))", 0x20_0000 + 24 * at + 20);
        let first = if summary_bytes > 0 { summary(0) } else { String::new() };
        format!("{place} (i32.store (i32.const 152) (i32.const {count})) {first}")
    };
    let limits = Limits { memory_bytes_max: 8 << 20, ..Limits::default() };
    for (more, expected) in [
        (routes(1_000, 0), None),
        (routes(1_001, 0), Some("declares 1001 routes")),
        (routes(1, 256_000), None),
        (routes(1, 300_000), Some("description is 3000")),
    ] {
        let core = Guest { describe: more.clone(), ..mark_and(&[], "") }.core();
        let described = |is_new| ENGINE.load(&core, limits, is_new).map(drop).map_err(|e| e.to_string());
        assert_eq!(described(false), Ok(()), "{more}");
        match (described(true), expected) {
            (Err(reason), Some(expected)) => assert!(reason.contains(expected), "{reason}"),
            (described, _) => assert_eq!((described, expected), (Ok(()), None), "{more}"),
        }
    }
}

/// This must hold whether or not the module's metadata lists them. Other toolchains list them, and the SDK doesn't.
#[test]
fn newer_imports_require_feature_level() {
    let import =
        r#"(import "raftlet:machine/store@0.1.0" "count" (func (param i32 i32 i32 i32 i32 i32 i32) (result i64)))"#;
    let later = Guest { imports: import.into(), ..mark_and(&[], "") };
    let stable = CONTRACT.replace("@unstable(feature = level2)", "");
    for wit in [CONTRACT, &stable] {
        for (guest, level) in [(&mark_and(&[], ""), 1), (&later, 2)] {
            let core = guest.core_of(wit, StringEncoding::UTF8);
            assert_eq!(ENGINE.load(&core, Limits::default(), false).unwrap().level_min(), level);
        }
    }
}

#[test]
fn a_forbidden_import_is_named() {
    let core = wat::parse_str("(module (import \"wasi_snapshot_preview1\" \"fd_write\" (func)))").unwrap();
    assert!(compile_error(&core).contains("wasi_snapshot_preview1"), "{}", compile_error(&core));
    let component = wat::parse_str("(component (import \"wasi:clocks/wall-clock@0.2.0\" (instance)))").unwrap();
    assert!(compile_error(&component).contains("wasi:clocks/wall-clock@0.2.0"), "{}", compile_error(&component));
}

#[test]
fn missing_exports_are_named() {
    let component = wat::parse_str("(component)").unwrap();
    assert!(compile_error(&component).contains("describe, apply, query, migrate"), "{}", compile_error(&component));
}

#[test]
fn wrong_export_types_are_rejected() {
    let core = "(core module $m (func (export \"f\"))) (core instance $i (instantiate $m))
        (func $f (canon lift (core func $i \"f\")))";
    let exports: String =
        ["describe", "apply", "query", "migrate"].map(|name| format!("(export \"{name}\" (func $f))")).concat();
    let component = wat::parse_str(format!("(component {core} {exports})")).unwrap();
    assert!(matches!(ENGINE.load(&component, Limits::default(), false), Err(ModuleError::Types(_))));
    let named = "describe is func(), but the contract requires func() -> {name: string, ";
    let error = ENGINE.load(&component, Limits::default(), true).unwrap_err().to_string();
    assert!(error.contains(named), "{error}");
}

#[test]
fn malformed_modules_are_rejected() {
    let intact = mark_and(&[], "").core();
    let mut damaged = intact.clone();
    damaged[40] ^= 0xff;
    for bytes in [&b""[..], b"hello", b"\0asm", &intact[..intact.len() / 2], &damaged] {
        assert!(ENGINE.load(bytes, Limits::default(), false).is_err());
    }
    // Any cut is an error, never a panic.
    for len in (0..intact.len().min(600)).step_by(7) {
        assert!(ENGINE.load(&intact[..len], Limits::default(), false).is_err(), "{len}");
    }
}

#[test]
fn threads_and_relaxed_simd_are_rejected() {
    let shared = Guest { memory: "(memory (export \"memory\") 64 64 shared)".into(), ..mark_and(&[], "") };
    let relaxed = "(func (result v128) (i8x16.relaxed_swizzle (v128.const i64x2 0 0) (v128.const i64x2 0 0)))";
    let relaxed = Guest { more: relaxed.into(), ..mark_and(&[], "") };
    for guest in [shared, relaxed] {
        assert!(ENGINE.load(&guest.core(), Limits::default(), false).is_err());
    }
}

#[test]
fn limits_above_caps_are_rejected() {
    let limits = Limits { memory_bytes_max: MEMORY_BYTES_CAP + 1, ..Limits::default() };
    assert!(matches!(ENGINE.load(&mark_and(&[], "").core(), limits, false), Err(ModuleError::Limits(_))));
}

#[test]
fn initial_memory_above_limit_is_rejected() {
    let limits = Limits { memory_bytes_max: 1 << 20, ..Limits::default() };
    let error = ENGINE.load(&mark_and(&[], "").core(), limits, false);
    let error = error.unwrap_err();
    assert!(matches!(error, ModuleError::Describe { failure: Failure::OutOfMemory, .. }), "{error}");
    assert!(error.to_string().contains("memory_bytes_max is 1048576"), "{error}");
    // A new one is refused before it is compiled.
    for module in [mark_and(&[], "").core(), encode(&mark_and(&[], "").core()).unwrap()] {
        let error = ENGINE.load(&module, limits, true).unwrap_err();
        assert!(matches!(error, ModuleError::Memory { max, .. } if max == 1 << 20), "{error}");
    }
}

#[test]
fn oversized_tables_are_module_errors() {
    let table = Guest { more: "(table 100001 funcref)".into(), ..mark_and(&[], "") };
    let error = ENGINE.load(&table.core(), Limits::default(), true);
    assert_eq!(error.unwrap_err(), ModuleError::Table { elements: 100_001 });
    let tables = Guest { more: "(table 1 funcref)".repeat(5), ..mark_and(&[], "") };
    let error = ENGINE.load(&tables.core(), Limits::default(), true);
    assert!(matches!(error, Err(ModuleError::Invalid(_))), "{error:?}");
}

#[test]
fn modules_with_the_same_bytes_share_their_code_but_not_their_limits() {
    let core = mark_and(&[], "").core();
    let limits = Limits { fuel_per_command: 77_777, ..Limits::default() };
    let [one, other] = [Limits::default(), limits].map(|limits| ENGINE.load(&core, limits, true).unwrap());
    assert!(std::ptr::eq(one.inspection(), other.inspection()));
    assert_eq!((*one.limits(), *other.limits()), (Limits::default(), limits));
    assert!(raftlet_guest::descriptors() > 0);
}
