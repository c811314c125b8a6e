//! Input files of any size. They are mapped into memory, where they count as page cache. What has to be converted, or comes from a
//! pipe, goes through a temporary file.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use bytes::Bytes;

/// `-` is standard input.
pub fn open(path: &Path) -> io::Result<Bytes> {
    if path == Path::new("-") {
        return temporary(|copy| io::copy(&mut io::stdin(), copy).map(drop));
    }
    let mut file = File::open(path)?;
    if file.metadata()?.is_file() { map(&file) } else { temporary(|copy| io::copy(&mut file, copy).map(drop)) }
}

/// Like [`open`], but converts UTF-16, which PowerShell writes, to UTF-8.
pub fn open_text(path: &Path) -> io::Result<Bytes> {
    let bytes = open(path)?;
    let unit = match bytes[..] {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return Ok(bytes),
    };
    let (units, []) = bytes[2..].as_chunks() else { return Err(io::Error::other("the UTF-16 text is truncated")) };
    temporary(|copy| {
        let mut copy = BufWriter::new(copy);
        for char in char::decode_utf16(units.iter().copied().map(unit)) {
            copy.write_all(char.map_err(io::Error::other)?.encode_utf8(&mut [0; 4]).as_bytes())?;
        }
        copy.flush()
    })
}

/// The bytes that `write` puts into a temporary file.
pub fn temporary(write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<Bytes> {
    let dir = raftlet_backup::temp_dir();
    let file = tempfile::tempfile_in(&dir);
    let mut file =
        file.map_err(|error| io::Error::other(format!("can't create a file in {} (TMPDIR): {error}", dir.display())))?;
    write(&mut file).and_then(|()| map(&file))
}

fn map(file: &File) -> io::Result<Bytes> {
    // SAFETY: the bytes are only split and copied to a socket. The node validates what it receives.
    unsafe { memmap2::Mmap::map(file) }.map(Bytes::from_owner)
}
