//! The modules that are embedded in the binary. If a file has the same name as a built-in module, the file wins.

use std::borrow::Cow;
use std::path::Path;
use std::{fs, io};

/// The default module of a new cluster.
pub const KEY_VALUE_MODULE: &[u8] = include_bytes!("../modules/kv.wasm");

const MODULES: [(&str, &[u8]); 2] = [("kv", KEY_VALUE_MODULE), ("etcd", include_bytes!("../modules/etcd.wasm"))];

/// Returns the hexadecimal digest of the built-in module with this name.
pub fn built_in_digest(name: &str) -> Option<String> {
    let (_, module) = MODULES.iter().find(|(known, _)| *known == name)?;
    Some(blake3::hash(module).to_hex().to_string())
}

/// Reads a module from a file, or returns the built-in module of that name if no such file exists.
pub fn read_module(file: &Path) -> io::Result<Cow<'static, [u8]>> {
    let built_in = MODULES.iter().find(|(name, _)| file == Path::new(name) && !file.is_file());
    built_in.map_or_else(|| fs::read(file).map(Cow::Owned), |(_, module)| Ok(Cow::Borrowed(*module)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_selects_built_in_module_and_path_selects_file() {
        assert!(read_module(Path::new("etcd")).unwrap().starts_with(b"\0asm"));
        assert_eq!(read_module(Path::new("kv")).unwrap(), KEY_VALUE_MODULE);
        assert_eq!(read_module(Path::new("./kv")).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(read_module(Path::new("Cargo.toml")).unwrap(), fs::read("Cargo.toml").unwrap());
    }
}
