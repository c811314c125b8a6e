//! Reuses the native code of a component whose initial memory has changed, and nothing else. Only `raftlet dev` uses it.
//!
//! A JavaScript module is an engine that never changes, and a memory snapshot that contains the author's code. The
//! compiler copies a memory's data to its output without looking at it. So the component is compiled once with a
//! placeholder for that data, and each version's data is put in its place.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::Path;

use wasm_encoder::{ComponentSectionId, ConstExpr, DataSection, Encode as _, Section as _, SectionId};
use wasmparser::{BinaryReader, DataKind, DataSectionReader, ImportSectionReader, Operator, Parser, TypeRef};

use crate::{cache, depth};

const HEADER_BYTES: usize = 8;
const PAGE_BYTES: usize = 64 << 10;
/// Smaller data belongs to a compiled language, whose code changes with each version.
const DATA_BYTES_MIN: usize = 1 << 20;
const IMAGE_BYTES_MAX: usize = 256 << 20;
/// A core module is at most this deep in a JavaScript component.
const NESTING_MAX: u32 = 4;
/// The placeholder starts with the mark, and continues with the fill. It has no zeros, which the compiler would trim.
const MARK: &[u8] = b"\xa5raftlet: the initial memory starts here";
const FILL: u8 = 0xa5;

pub(super) struct Template {
    /// The component with the placeholder.
    component: Vec<u8>,
    /// The bytes that the placeholder stands for: the memory's content from address 0.
    image: Vec<u8>,
}

impl Template {
    /// Returns None if the component has no large initial memory that can be replaced, or is malformed.
    pub(super) fn of(component: &[u8]) -> Option<Template> {
        let mut image = None;
        let component = rewrite(component, NESTING_MAX, &mut image)?;
        Some(Template { component, image: image? })
    }

    /// Returns the native code of the original component. Calls `compile` unless `dir` has the template's code. Returns
    /// None if that fails, or if its output doesn't contain the placeholder.
    pub(super) fn code(
        &self,
        dir: &Path,
        engine: &wasmtime::Engine,
        counts_depth: bool,
        compile: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
    ) -> io::Result<Option<Vec<u8>>> {
        let mut settings = DefaultHasher::new();
        (engine.precompile_compatibility_hash(), counts_depth, depth::VERSION).hash(&mut settings);
        let hash = blake3::Hasher::new().update(&settings.finish().to_le_bytes()).update(&self.component).finalize();
        let name = format!("{}.code", hash.to_hex());
        if let Some(cached) = cache::find(dir, &name) {
            return Ok(self.insert_image(&cached));
        }
        let Some(cached) = compile(&self.component).and_then(|code| self.remove_placeholder(&code)) else {
            return Ok(None);
        };
        std::fs::create_dir_all(dir)?;
        cache::save(dir, &name, &cached)?;
        Ok(self.insert_image(&cached))
    }

    /// Returns the placeholder's offset, followed by the code without the placeholder.
    fn remove_placeholder(&self, code: &[u8]) -> Option<Vec<u8>> {
        let placeholder = placeholder(self.image.len());
        let at = (0..code.len()).find(|&at| code[at] == FILL && code[at..].starts_with(&placeholder))?;
        Some([&(at as u64).to_le_bytes(), &code[..at], &code[at + placeholder.len()..]].concat())
    }

    /// The reverse of [`Template::remove_placeholder`], with the image instead of the placeholder.
    fn insert_image(&self, cached: &[u8]) -> Option<Vec<u8>> {
        let (at, code) = cached.split_first_chunk()?;
        let (before, after) = code.split_at_checked(u64::from_le_bytes(*at) as usize)?;
        Some([before, &self.image, after].concat())
    }
}

fn placeholder(bytes: usize) -> Vec<u8> {
    let mut placeholder = vec![FILL; bytes];
    placeholder[..MARK.len()].copy_from_slice(MARK);
    placeholder
}

/// Copies a component or a core module. Moves the first data section that can be replaced to `image`.
fn rewrite(binary: &[u8], nesting_left: u32, image: &mut Option<Vec<u8>>) -> Option<Vec<u8>> {
    const NESTED: [u8; 2] = [ComponentSectionId::CoreModule as u8, ComponentSectionId::Component as u8];
    let (header, sections) = binary.split_at_checked(HEADER_BYTES)?;
    let (is_core, mut copy, mut reader) =
        (Parser::is_core_wasm(binary), header.to_vec(), BinaryReader::new(sections, 0));
    let mut is_replaceable = is_core;
    while !reader.eof() {
        let (id, size) = (reader.read_u8().ok()?, reader.read_var_u32().ok()?);
        let content = reader.read_bytes(size as usize).ok()?;
        // The gaps between segments would overwrite an imported memory. Code can refer to segments only if they are counted.
        is_replaceable = is_replaceable
            && id != SectionId::DataCount as u8
            && !(id == SectionId::Import as u8 && imports_memory(content)?);
        if is_replaceable
            && id == SectionId::Data as u8
            && content.len() >= DATA_BYTES_MIN
            && image.is_none()
            && let Some(found) = image_of(content)
        {
            let mut data = DataSection::new();
            data.raw(&segment(&placeholder(found.len()))).append_to(&mut copy);
            *image = Some(found);
            continue;
        }
        copy.push(id);
        if !is_core && NESTED.contains(&id) {
            rewrite(content, nesting_left.checked_sub(1)?, image)?.as_slice().encode(&mut copy);
        } else {
            content.encode(&mut copy);
        }
    }
    Some(copy)
}

/// Encodes an active segment at address 0. `DataSection::active` would copy it byte by byte.
fn segment(data: &[u8]) -> Vec<u8> {
    let mut segment = vec![0];
    ConstExpr::i32_const(0).encode(&mut segment);
    data.encode(&mut segment);
    segment
}

fn imports_memory(section: &[u8]) -> Option<bool> {
    let mut imports = ImportSectionReader::new(BinaryReader::new(section, 0)).ok()?.into_imports();
    Some(imports.any(|import| import.is_err() || import.is_ok_and(|import| matches!(import.ty, TypeRef::Memory(_)))))
}

/// The first memory's content, in whole pages. Returns None unless all segments are at constant addresses in it.
fn image_of(section: &[u8]) -> Option<Vec<u8>> {
    let mut segments = Vec::new();
    for segment in DataSectionReader::new(BinaryReader::new(section, 0)).ok()? {
        let segment = segment.ok()?;
        let DataKind::Active { memory_index: 0, offset_expr } = segment.kind else { return None };
        let mut offset = offset_expr.get_operators_reader();
        let (Ok(Operator::I32Const { value }), Ok(Operator::End)) = (offset.read(), offset.read()) else { return None };
        segments.push((usize::try_from(value).ok()?, segment.data));
    }
    let end = segments.iter().map(|(at, data)| at + data.len()).max()?;
    let mut image = (1..=IMAGE_BYTES_MAX).contains(&end).then(|| vec![0; end.next_multiple_of(PAGE_BYTES)])?;
    for (at, data) in segments {
        image[at..at + data.len()].copy_from_slice(data);
    }
    Some(image)
}

#[cfg(test)]
mod tests {
    use wasmtime::Store;
    use wasmtime::component::{Component, Linker};

    use super::*;
    use crate::config::compiler;

    const MEMORY: &str = "(memory 40)";

    /// Its function returns the byte at an address, plus `added`.
    fn component(memory: &str, added: u32, data: &str) -> Vec<u8> {
        let large = "x".repeat(DATA_BYTES_MIN);
        let text = format!(
            r#"(component
                (component $inner
                    (core module $m {memory}
                        (func (export "f") (param i32) (result i32) (i32.add (i32.load8_u (local.get 0)) (i32.const {added})))
                        (data (i32.const 100) "{large}") {data})
                    (core instance $i (instantiate $m))
                    (func (export "f") (param "at" u32) (result u32) (canon lift (core func $i "f"))))
                (instance $inner (instantiate $inner))
                (export "f" (func $inner "f")))"#
        );
        wat::parse_str(text).unwrap()
    }

    #[test]
    fn only_changed_code_is_compiled_and_each_version_has_its_own_data() {
        let (dir, engine) = (tempfile::tempdir().unwrap(), compiler(false, true, None).unwrap());
        let versions = [
            (0, r#"(data (i32.const 0) "\01")"#, true, [1, 0, 120, 0]),
            (0, r#"(data (i32.const 99) "\02\03") (data (i32.const 1100000) "\04")"#, false, [0, 2, 3, 4]),
            (1, "", true, [1, 1, 121, 1]),
            (0, "", false, [0, 0, 120, 0]),
        ];
        for (added, data, is_new, expected) in versions {
            let mut is_compiled = false;
            let code =
                Template::of(&component(MEMORY, added, data)).unwrap().code(dir.path(), &engine, true, |bytes| {
                    is_compiled = true;
                    engine.precompile_component(bytes).ok()
                });
            // SAFETY: this engine has just compiled it.
            let loaded = unsafe { Component::deserialize(&engine, code.unwrap().unwrap()) }.unwrap();
            let mut store = Store::new(&engine, ());
            store.set_fuel(u64::MAX).unwrap();
            store.set_epoch_deadline(1);
            let instance = Linker::new(&engine).instantiate(&mut store, &loaded).unwrap();
            let function = instance.get_typed_func::<(u32,), (u32,)>(&mut store, "f").unwrap();
            let bytes = [0, 99, 100, 1_100_000].map(|at| function.call(&mut store, (at,)).unwrap().0);
            assert_eq!((is_compiled, bytes), (is_new, expected), "{data}");
        }
    }

    #[test]
    fn only_plain_initial_memory_data_is_replaced() {
        let cases = [
            (r#"(import "a" "b" (memory 40))"#, ""),
            (MEMORY, r#"(data "passive")"#),
            (MEMORY, "(func (data.drop 0))"),
            (MEMORY, r#"(data (i32.const -1) "a")"#),
            (MEMORY, r#"(data (offset (i32.add (i32.const 1) (i32.const 1))) "a")"#),
            ("(memory 40) (memory 1)", r#"(data (memory 1) (i32.const 0) "a")"#),
        ];
        for (memory, data) in cases {
            assert!(Template::of(&component(memory, 0, data)).is_none(), "{memory} {data}");
        }
        let complete = component(MEMORY, 0, "");
        assert!([0, 7, 20, complete.len() - 1].iter().all(|&end| Template::of(&complete[..end]).is_none()));
    }
}
