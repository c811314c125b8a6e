//! Inspects a module without compiling or running it: whether it is a core module or a component, and what it imports
//! and exports. Rejects imports that the host doesn't provide, and converts core modules to components.

use std::borrow::Cow;
use std::collections::BTreeSet;

use wasmparser::{ComponentTypeRef, Encoding, Parser, Payload};
use wasmtime::component::Component;
use wasmtime::component::types::ComponentItem;
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use super::error::{ModuleError, TABLE_ELEMENTS_MAX};
use super::interfaces::{
    CLOCK, CRYPTO, LOG, MAINTENANCE, RESTORE, ROUTING, SCHEDULE, SETTINGS, SETUP, SQL, STORE, TABLES, TEXT, TYPES,
};
use raftlet_program::{DeclaredMetadata, Feature, Limits};

const ALLOWED_IMPORTS: [&str; 8] = [STORE, LOG, SETTINGS, SCHEDULE, TEXT, CRYPTO, SQL, TYPES];
/// Interfaces that came later, with the feature that each requires.
const LATER_INTERFACES: [(&str, Feature); 2] = [(CRYPTO, Feature::HostCryptography), (SQL, Feature::Sql)];
/// Store functions that were added after feature level 1, with the level that each requires.
const LATER_STORE_FUNCTIONS: [(&str, u32); 2] = [("count", 2), ("scan-heads", 2)];
/// The functions that every module must export.
pub const REQUIRED_EXPORTS: [&str; 4] = ["describe", "apply", "query", "migrate"];

/// A module's kind, imports and exports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// Whether it is a core module, which the host converts to a component.
    pub is_core: bool,
    /// The imports, in the module's order. For a core module, each known interface is listed once, and each function of
    /// an unknown interface separately.
    pub imports: Vec<String>,
    pub exports: Vec<String>,
}

/// Reads a module's imports and exports, without checking that the host can run it.
///
/// # Errors
/// [`ModuleError::NotWasm`]
pub fn inspect(bytes: &[u8]) -> Result<Inspection, ModuleError> {
    let mut found = Inspection { is_core: true, imports: Vec::new(), exports: Vec::new() };
    // A component contains modules: only the outermost level counts.
    let mut depth = 0;
    for payload in Parser::new(0).parse_all(bytes) {
        let payload = payload.map_err(not_wasm)?;
        match &payload {
            Payload::Version { encoding, .. } => {
                depth += 1;
                if depth == 1 {
                    found.is_core = *encoding == Encoding::Module;
                }
            }
            Payload::End(_) => depth -= 1,
            _ if depth == 1 => found.read(payload)?,
            _ => {}
        }
    }
    if depth != 0 {
        return Err(ModuleError::NotWasm("the file is truncated".into()));
    }
    Ok(found)
}

impl Inspection {
    fn read(&mut self, payload: Payload<'_>) -> Result<(), ModuleError> {
        match payload {
            Payload::ImportSection(section) => {
                for import in section.into_imports() {
                    let import = import.map_err(not_wasm)?;
                    let is_known = ALLOWED_IMPORTS.contains(&import.module);
                    let name =
                        if is_known { import.module.to_owned() } else { format!("{}#{}", import.module, import.name) };
                    if !self.imports.contains(&name) {
                        self.imports.push(name);
                    }
                }
            }
            Payload::ExportSection(section) => {
                for export in section {
                    self.exports.push(export.map_err(not_wasm)?.name.to_owned());
                }
            }
            Payload::ComponentImportSection(section) => {
                for import in section {
                    let import = import.map_err(not_wasm)?;
                    // Type imports are only aliases for the contract's types, so the host has nothing to provide.
                    if !matches!(import.ty, ComponentTypeRef::Type(_)) {
                        self.imports.push(import.name.name.to_owned());
                    }
                }
            }
            Payload::ComponentExportSection(section) => {
                for export in section {
                    self.exports.push(export.map_err(not_wasm)?.name.name.to_owned());
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Rejects a module that has a forbidden import or lacks a required export.
    pub(super) fn check(&self) -> Result<(), ModuleError> {
        if let Some(name) = self.imports.iter().find(|name| !ALLOWED_IMPORTS.contains(&name.as_str())) {
            return Err(ModuleError::ForbiddenImport { name: name.clone(), advice: advice(name) });
        }
        let is_missing = |name: &&str| !self.exports.iter().any(|export| export == name);
        let missing: Vec<&str> = REQUIRED_EXPORTS.into_iter().filter(is_missing).collect();
        if missing.is_empty() { Ok(()) } else { Err(ModuleError::MissingExports { names: missing.join(", ") }) }
    }
}

/// Explains where a forbidden import usually comes from, and how to avoid it.
fn advice(import: &str) -> &'static str {
    let has = |part: &str| import.contains(part);
    if has("clock") {
        "it comes from the standard library's clock, perhaps through chrono or time: use the context's time_ms instead"
    } else if has("random") {
        "it comes from the getrandom crate, perhaps through rand or uuid: use the context's random(), or enable the \
         getrandom feature of raftlet-machine"
    } else if has("fd_write") || has("stdout") || has("stderr") {
        "it comes from println! or eprintln!: use raftlet_machine::guest::log instead"
    } else if has("wbindgen") || has("wbg") {
        "it comes from a crate built for browsers, usually chrono or getrandom: disable that crate's default \
         features, `wasmbind` or `js`"
    } else if has("wasi") {
        "the module was built for WASI: build it for wasm32-unknown-unknown"
    } else {
        "a module may only import raftlet:machine/store, log, settings, schedule, text, crypto, sql and types @0.1.0"
    }
}

/// The feature level that this component requires.
pub(super) fn level_min(component: &Component) -> u32 {
    let (engine, all) = (component.engine(), component.component_type());
    if let Some(level) = level_of_interfaces(|name| all.get_import(engine, name).is_some()) {
        return level;
    }
    let Some(store) = all.get_import(engine, STORE) else { return 1 };
    let ComponentItem::ComponentInstance(store) = store.ty else { return 1 };
    let levels = LATER_STORE_FUNCTIONS
        .iter()
        .filter(|(name, _)| store.get_export(engine, name).is_some())
        .map(|(_, level)| *level);
    levels.max().unwrap_or(1)
}

fn level_of_interfaces(is_imported: impl Fn(&str) -> bool) -> Option<u32> {
    LATER_INTERFACES.iter().filter(|(name, _)| is_imported(name)).map(|(_, feature)| feature.level()).max()
}

/// Rejects a component whose initial memory or tables exceed the limits. Parsing finds this at once, whereas compiling
/// may take minutes.
pub(super) fn check_sizes(component: &[u8], limits: Limits) -> Result<(), ModuleError> {
    for payload in Parser::new(0).parse_all(component) {
        match payload.map_err(not_wasm)? {
            Payload::MemorySection(memories) => {
                for memory in memories {
                    let memory = memory.map_err(not_wasm)?;
                    let page_bytes = 1 << memory.page_size_log2.unwrap_or(16);
                    let (bytes, max) = (memory.initial.saturating_mul(page_bytes), limits.memory_bytes_max);
                    if bytes > max {
                        return Err(ModuleError::Memory { bytes, max });
                    }
                }
            }
            Payload::TableSection(tables) => {
                for table in tables {
                    let elements = table.map_err(not_wasm)?.ty.initial;
                    if elements > TABLE_ELEMENTS_MAX as u64 {
                        return Err(ModuleError::Table { elements });
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Converts a `wit-bindgen` core module to a component, with the same result on every replica. Validation is left to
/// the compiler.
pub fn encode(core: &[u8]) -> Result<Vec<u8>, ModuleError> {
    let mut core = Cow::Borrowed(core);
    let interfaces = later_interfaces(&core)?;
    if !interfaces.is_empty() {
        describe_later(core.to_mut(), &interfaces);
    }
    let encode = |core: &[u8]| ComponentEncoder::default().module(core).and_then(|mut encoder| encoder.encode());
    let extended = with_types(&core, &inspect(&core)?.exports).and_then(|core| encode(&core).ok());
    extended.map_or_else(|| encode(&core), Ok).map_err(|error| ModuleError::NoComponent(format!("{error:#}")))
}

/// See [`raftlet_program::Compiler::declared`].
pub(super) fn declared(module: &[u8]) -> DeclaredMetadata {
    let identity = Parser::new(0).parse_all(module).map_while(Result::ok).find_map(|payload| {
        let Payload::CustomSection(section) = payload else { return None };
        let (schema, name) = section.data().split_first_chunk().filter(|_| section.name() == "raftlet:module")?;
        Some((str::from_utf8(name).ok()?.to_owned(), u32::from_le_bytes(*schema)))
    });
    let found = inspect(module).ok();
    let level_min = level_of_interfaces(|name| found.iter().flat_map(|found| &found.imports).any(|own| own == name));
    let has_restore = found.iter().flat_map(|found| &found.exports).any(|name| name.starts_with(RESTORE));
    DeclaredMetadata { identity, level_min: level_min.unwrap_or(1), has_restore }
}

/// The interfaces from which a core module imports functions that were added after feature level 1.
fn later_interfaces(core: &[u8]) -> Result<BTreeSet<&'static str>, ModuleError> {
    let mut interfaces = BTreeSet::new();
    for payload in Parser::new(0).parse_all(core) {
        let Payload::ImportSection(section) = payload.map_err(not_wasm)? else { continue };
        for import in section.into_imports() {
            let import = import.map_err(not_wasm)?;
            interfaces.extend(match import.module {
                STORE if LATER_STORE_FUNCTIONS.iter().any(|(name, _)| *name == import.name) => Some(STORE),
                other => LATER_INTERFACES.iter().map(|(name, _)| *name).find(|name| *name == other),
            });
        }
    }
    Ok(interfaces)
}

/// Adds the type metadata for imports that were introduced after feature level 1. The SDK omits it, so that the bytes
/// of modules that don't use those imports stay the same.
fn describe_later(core: &mut Vec<u8>, interfaces: &BTreeSet<&str>) {
    let mut resolve = Resolve { all_features: true, ..Resolve::default() };
    let contract = include_str!("../machine.wit");
    let imports: String = interfaces.iter().map(|interface| format!("import {interface}; ")).collect();
    let world_text = format!("package raftlet:host; world later {{ {imports}}}");
    resolve.push_str("machine.wit", contract).expect("the contract is valid");
    let package = resolve.push_str("later.wit", &world_text).expect("the contract has these interfaces");
    let world = resolve.select_world(&[package], None).expect("it has one");
    embed_component_metadata(core, &resolve, world, StringEncoding::UTF8).expect("a world can be encoded");
}

fn not_wasm(error: wasmparser::BinaryReaderError) -> ModuleError {
    // The parser's message can span several lines.
    ModuleError::NotWasm(error.message().split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Returns a core module with the types of those optional interfaces that are among its `exports`, or None if there are
/// none. The Rust SDK leaves the types out, as it does for imports that came later.
fn with_types(core: &[u8], exports: &[String]) -> Option<Vec<u8>> {
    let is_exported = |interface: &&str| exports.iter().any(|name| name.split('#').next() == Some(interface));
    let interfaces = [ROUTING, CLOCK, MAINTENANCE, TABLES, RESTORE, SETUP].into_iter().filter(is_exported);
    let items: String = interfaces.map(|interface| format!("export {interface}; ")).collect();
    if items.is_empty() {
        return None;
    }
    let mut resolve = Resolve { all_features: true, ..Resolve::default() };
    resolve.push_str("machine.wit", include_str!("../machine.wit")).expect("the contract is valid");
    let world_text = format!("package raftlet:optional; world optional {{ {items}}}");
    let package = resolve.push_str("optional.wit", &world_text).expect("the contract has the interfaces");
    let world = resolve.select_world(&[package], None).expect("it has one");
    let mut core = core.to_vec();
    embed_component_metadata(&mut core, &resolve, world, StringEncoding::UTF8).expect("a world can be encoded");
    Some(core)
}
