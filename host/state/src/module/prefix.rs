//! Rewrites a batch for a module that is mounted below `/`: strips the path prefix, and drops trailing headers. To
//! avoid serializing the batch again, it patches string pointers and list lengths in a copy of the archive. This relies
//! on the layout of rkyv 0.8, which is part of the batch format.

use std::ptr;

use raftlet_contract::ArchivedBatch;

/// rkyv stores a string of up to this length inline, in place of its length and offset.
const SHORT: usize = 8;

/// The view that the module gets of one command.
pub struct ModuleView<'a> {
    /// A suffix of the command's path, or any string of at most [`SHORT`] bytes.
    pub path: &'a str,
    /// How many of the command's headers remain.
    pub headers: usize,
}

/// Returns a patched copy of `bytes`, the batch's archive. `visible` has one item per command.
pub fn view(bytes: &[u8], batch: &ArchivedBatch, visible: &[ModuleView<'_>]) -> Vec<u8> {
    let mut view = bytes.to_vec();
    let mut write = |at: usize, word: [u8; 4]| view[at..at + 4].copy_from_slice(&word);
    for (command, ModuleView { path, headers }) in batch.commands.iter().zip(visible) {
        let field = offset_in(bytes, &command.path);
        let (first, second) = if path.len() <= SHORT {
            // An inline string is padded with 0xff, which never occurs in UTF-8.
            let mut text = [0xff; SHORT];
            text[..path.len()].copy_from_slice(path.as_bytes());
            let [first, second] = text.as_chunks().0 else { unreachable!("it has two words") };
            (*first, *second)
        } else {
            // Two tag bits within the length distinguish it from an inline string.
            let len = path.len() as u32;
            let start = offset_in(bytes, path.as_bytes()) as i32 - field as i32;
            ((len & 0x3f | 0x80 | (len & !0x3f) << 2).to_le_bytes(), start.to_le_bytes())
        };
        write(field, first);
        write(field + 4, second);
        write(offset_in(bytes, &command.headers) + 4, (*headers as u32).to_le_bytes());
    }
    view
}

/// The offset of `part` in the archive.
fn offset_in<T: ?Sized>(bytes: &[u8], part: &T) -> usize {
    ptr::from_ref(part).addr() - bytes.as_ptr().addr()
}

#[cfg(test)]
mod tests {
    use raftlet_contract::{Batch, Header, Method, Request};

    use super::*;

    #[test]
    fn prefix_is_stripped_from_paths_of_any_length() {
        let header = |name: &str| Header { name: name.into(), value: name.into() };
        let request = |path: String| Request {
            method: Method::Put,
            query: format!("of={path}"),
            headers: vec![header("a-header-with-a-long-name"), header("b")],
            body: path.clone().into(),
            path,
        };
        let lengths = (1..20).chain([63, 64, 65, 127, 128, 5_000, 70_000]);
        let cases = lengths.flat_map(|len| [1, 2, 9, 40].map(|prefix| (prefix, len)));
        let cases: Vec<(usize, Request)> =
            cases.map(|(prefix, len)| (prefix, request("x".repeat(prefix) + "/" + &"é".repeat(len)))).collect();
        let mut expected = Batch { commands: cases.iter().map(|(_, request)| request.clone()).collect() };
        let bytes = expected.to_bytes();
        let batch = Batch::access(&bytes).unwrap();
        let visible = |(at, (prefix, _)): (usize, &(usize, Request))| ModuleView {
            path: &batch.commands[at].path[*prefix..],
            headers: at % 3,
        };
        let visible: Vec<ModuleView<'_>> = cases.iter().enumerate().map(visible).collect();
        let view = view(&bytes, batch, &visible);
        for (at, (command, (prefix, _))) in expected.commands.iter_mut().zip(&cases).enumerate() {
            command.path.drain(..prefix);
            command.headers.truncate(at % 3);
        }
        let commands = Batch::access(&view).unwrap().commands.iter();
        assert_eq!(commands.map(|command| command.to_request()).collect::<Vec<_>>(), expected.commands);
    }

    #[test]
    fn the_modules_own_path_becomes_the_root() {
        let path = "/a-long-path-of-a-module".into();
        let (query, headers, body) = Default::default();
        let commands = vec![Request { method: Method::Get, path, query, headers, body }];
        let bytes = Batch { commands }.to_bytes();
        let view = view(&bytes, Batch::access(&bytes).unwrap(), &[ModuleView { path: "/", headers: 0 }]);
        assert_eq!(Batch::access(&view).unwrap().commands[0].path, "/");
    }
}
