//! Which commands of a batch belong to which module, and what each module sees of them. A batch whose commands all
//! belong to one module stays whole. Otherwise each node serializes every module's commands again.

use std::collections::BTreeMap;

use raftlet_contract::{
    AGAIN, ArchivedBatch, ArchivedHeader, ArchivedRequest, BEFORE, Batch, CALLER, GROUPS, Header, InvalidArchive,
    SESSION, is_forwarded,
};
use raftlet_program::{Feature, LocalFault, PREFIX, ValidBatch};

use super::{Mount, prefix};
use crate::{Mounts, ROOT, State};

/// The commands of a batch that belong to one module.
pub(crate) enum Selection {
    /// All, and it is the only module and at `/`: it sees the batch unchanged.
    Everything,
    All,
    /// The commands at these positions.
    Some(Vec<u32>),
}

/// The modules that serve the commands of a batch, by their positions.
pub(crate) enum Owners {
    One(usize, Selection),
    /// Commands that no module serves are left out.
    Several(Vec<(usize, Selection)>),
}

/// What a module gets instead of the logged batch.
pub(crate) enum ModuleView {
    Unchanged,
    /// All commands, without the module's path prefix.
    View(Vec<u8>),
    /// The module's own commands, serialized again, and their positions in the logged batch.
    Part(Vec<u8>, Vec<usize>),
}

/// The queries of a batch that belong to one module, as an archive of their own.
pub struct Part {
    /// The position of its module in [`State::mounts`].
    pub mount: usize,
    /// The positions of its queries among the requested ones.
    pub positions: Vec<usize>,
    pub batch: Vec<u8>,
}

/// This node has made the part from a valid batch, so an error is a local fault.
pub(crate) fn valid<'a>(batch: Result<ValidBatch<'a>, InvalidArchive>) -> Result<ValidBatch<'a>, LocalFault> {
    batch.map_err(|error| LocalFault(format!("a part of a batch is {error}")))
}

/// Depends only on the paths of the modules.
pub(crate) fn owners(mounts: &Mounts, batch: &ArchivedBatch) -> Owners {
    if mounts.only().is_some_and(|only| only.path() == ROOT) {
        return Owners::One(0, Selection::Everything);
    }
    let owner = |command: &ArchivedRequest| mounts.serving(&command.path).map(|(at, _)| at);
    if let Some(at) = batch.commands.first().and_then(owner)
        && batch.commands.iter().all(|command| owner(command) == Some(at))
    {
        return Owners::One(at, Selection::All);
    }
    let mut by_module: BTreeMap<usize, Vec<u32>> = BTreeMap::new();
    for (position, command) in (0..).zip(batch.commands.iter()) {
        if let Some(at) = owner(command) {
            by_module.entry(at).or_default().push(position);
        }
    }
    Owners::Several(by_module.into_iter().map(|(at, positions)| (at, Selection::Some(positions))).collect())
}

impl State {
    /// The module that all queries of this batch are for, and its view of the batch if its path isn't `/`. None
    /// if the batch must be split.
    pub(crate) fn single_owner(&self, batch: ValidBatch<'_>) -> Option<(usize, Option<Vec<u8>>)> {
        let Owners::One(at, selection) = owners(&self.mounts, batch.get()) else { return None };
        match self.mounts[at].module_view(self.level, batch, &selection) {
            ModuleView::Unchanged => Some((at, None)),
            ModuleView::View(view) => Some((at, Some(view))),
            ModuleView::Part(..) => None,
        }
    }

    /// The queries at these positions, by module. Those without one are left out.
    pub(crate) fn split(&self, batch: &ArchivedBatch, positions: impl Iterator<Item = u32>) -> Vec<Part> {
        let mut parts: BTreeMap<usize, (Vec<usize>, Vec<u32>)> = BTreeMap::new();
        for (at, position) in positions.enumerate() {
            let Some(query) = batch.commands.get(position as usize) else { continue };
            let Some((mount, _)) = self.route(&query.path) else { continue };
            let (indices, positions) = parts.entry(mount).or_default();
            indices.push(at);
            positions.push(position);
        }
        let part = |(mount, (positions, selection)): (usize, (_, Vec<u32>))| {
            let batch = self.mounts[mount].archive(self.level, batch, selection.into_iter());
            Part { mount, positions, batch }
        };
        parts.into_iter().map(part).collect()
    }
}

/// Whether a module that requests the headers `requested` sees this one. Clients can't send the host's own headers
/// ([`Feature::HostHeaders`]).
fn is_visible(level: u32, name: &str, requested: &[String]) -> bool {
    name == CALLER
        || is_forwarded(name, requested)
        || Feature::HostHeaders.is_enabled_at(level) && [BEFORE, AGAIN, GROUPS, SESSION].contains(&name)
}

impl Mount {
    pub(crate) fn module_view(&self, level: u32, batch: ValidBatch<'_>, selection: &Selection) -> ModuleView {
        match selection {
            Selection::Everything => ModuleView::Unchanged,
            Selection::All => self.unsplit_view(level, batch).unwrap_or_else(|| {
                let count = batch.get().commands.len();
                ModuleView::Part(self.archive(level, batch.get(), 0..count as u32), (0..count).collect())
            }),
            Selection::Some(positions) => ModuleView::Part(
                self.archive(level, batch.get(), positions.iter().copied()),
                positions.iter().map(|position| *position as usize).collect(),
            ),
        }
    }

    /// What the module sees of a batch whose commands are all its own. None if it must be serialized again.
    fn unsplit_view(&self, level: u32, batch: ValidBatch<'_>) -> Option<ModuleView> {
        // Release 0.1 splits it, and a module could notice the difference.
        if !Feature::WholeBatches.is_enabled_at(level) {
            return None;
        }
        let (bytes, batch, prefix) = (batch.bytes(), batch.get(), self.path());
        let requested = &self.module.compiled.description().request_headers;
        let is_allowed = |header: &ArchivedHeader| is_visible(level, &header.name, requested);
        if prefix == ROOT {
            return batch
                .commands
                .iter()
                .all(|command| command.headers.iter().all(is_allowed))
                .then_some(ModuleView::Unchanged);
        }
        let module_view = batch.commands.iter().map(|command| {
            let path = self.below(&command.path)?;
            // The node that received the request has put it last.
            let (last, others) = command.headers.split_last().filter(|(last, _)| last.name == PREFIX)?;
            let by_name = last.value.is_empty();
            let are_allowed = others.iter().all(|header| header.name != PREFIX && is_allowed(header));
            let is_patchable = are_allowed && (by_name || *last.value == *prefix.as_bytes());
            is_patchable.then_some(prefix::ModuleView { path, headers: others.len() + usize::from(!by_name) })
        });
        let module_view: Vec<prefix::ModuleView<'_>> = module_view.collect::<Option<_>>()?;
        Some(ModuleView::View(prefix::view(bytes, batch, &module_view)))
    }

    /// The commands at these positions, as the module sees them.
    pub(crate) fn archive(&self, level: u32, batch: &ArchivedBatch, positions: impl Iterator<Item = u32>) -> Vec<u8> {
        let (prefix, requested) = (self.path(), &self.module.compiled.description().request_headers);
        let rewrite = |position: u32| {
            let mut request = batch.commands[position as usize].to_request();
            // Release 0.1 ignores the logged header.
            let by_name = Feature::HostNames.is_enabled_at(level)
                && request.headers.iter().any(|header| header.name == PREFIX && header.value.is_empty());
            request.headers.retain(|header| is_visible(level, &header.name, requested));
            if prefix != ROOT {
                request.path = self.below(&request.path).unwrap_or(ROOT).to_owned();
                request.headers.retain(|header| header.name != PREFIX);
                request.headers.extend((!by_name).then(|| Header { name: PREFIX.into(), value: prefix.into() }));
            }
            request
        };
        Batch { commands: positions.map(rewrite).collect() }.to_bytes()
    }
}

#[cfg(test)]
mod tests {
    use raftlet_contract::{Method, Request};

    use super::*;
    use crate::testing::{at_level, with_modules};

    #[test]
    fn a_request_by_a_modules_host_name_has_no_prefix() {
        let module_view = |level, prefix: &str| {
            let request = Request {
                method: Method::Get,
                path: "/a/1".into(),
                query: String::new(),
                headers: vec![Header { name: PREFIX.into(), value: prefix.into() }],
                body: Vec::new(),
            };
            let state = at_level(level, &["/a", "/b"]);
            let parts =
                state.split(Batch::access(&Batch { commands: vec![request] }.to_bytes()).unwrap(), [0].into_iter());
            let header = Batch::access(&parts[0].batch).unwrap().commands[0].to_request().headers.pop();
            header.map(|header| String::from_utf8(header.value).unwrap())
        };
        assert_eq!(module_view(2, ""), None);
        assert_eq!((module_view(2, "/lie"), module_view(1, "")), (Some("/a".into()), Some("/a".into())));
    }

    #[test]
    fn batch_for_root_module_is_not_split() {
        let request = |path: &str, header: &str| Request {
            method: Method::Put,
            path: path.into(),
            query: String::new(),
            headers: vec![Header { name: header.into(), value: Vec::new() }],
            body: Vec::new(),
        };
        let mut state = at_level(2, &["/", "/a"]);
        let owner_of = |state: &State, second: &str, header: &str| {
            let commands = vec![request("/c", "if-match"), request(second, header)];
            let bytes = Batch { commands }.to_bytes();
            state.single_owner(ValidBatch::new(&bytes).unwrap()).map(|(mount, view)| {
                assert_eq!(view, None);
                mount
            })
        };
        assert_eq!(owner_of(&state, "/b", "if-match"), Some(0));
        assert_eq!(owner_of(&state, "/a/b", "if-match"), None);
        assert_eq!(owner_of(&state, "/b", "authorization"), None);
        state.cluster.level = 1;
        assert_eq!(owner_of(&state, "/b", "if-match"), None, "older programs take it apart");
    }

    /// The module sees the same commands as in a batch that is taken apart.
    #[test]
    fn batch_for_non_root_module_is_not_split() {
        let request = |path: &str, prefixes: &[&str]| Request {
            method: Method::Put,
            path: path.into(),
            query: path.into(),
            headers: [("if-match", path)]
                .into_iter()
                .chain(prefixes.iter().map(|prefix| (PREFIX, *prefix)))
                .map(|(name, value)| Header { name: name.into(), value: value.into() })
                .collect(),
            body: path.into(),
        };
        let state = at_level(2, &["/", "/a"]);
        let long = format!("/a/{}", "x".repeat(100));
        for (second, prefixes, is_unsplit) in [
            ("/a", &["/a"][..], true),
            (&*long, &["/a"], true),
            ("/a/b", &[""], true),
            ("/b", &["/a"], false),
            ("/a/b", &["/b"], false),
            ("/a/b", &["/a", "/a"], false),
            ("/a/b", &[], false),
        ] {
            let bytes = Batch { commands: vec![request("/a/1", &["/a"]), request(second, prefixes)] }.to_bytes();
            let batch = ValidBatch::new(&bytes).unwrap();
            let view = state.single_owner(batch);
            assert_eq!(view.is_some(), is_unsplit, "{second} {prefixes:?}");
            let Some((mount, Some(view))) = view else { continue };
            let parts = state.split(batch.get(), 0..2);
            let module_view = |bytes: &[u8]| -> Vec<Request> {
                Batch::access(bytes).unwrap().commands.iter().map(|command| command.to_request()).collect()
            };
            assert_eq!((mount, module_view(&view)), (parts[0].mount, module_view(&parts[0].batch)));
        }
    }

    #[test]
    fn each_module_sees_only_its_own_commands() {
        let request = |path: &str| Request {
            method: Method::Put,
            path: path.into(),
            query: String::new(),
            headers: vec![Header { name: PREFIX.into(), value: b"/lie".to_vec() }],
            body: path.into(),
        };
        let paths = ["/a/1", "/b/1", "/a/2", "/none", "/a/3"];
        let batch = Batch { commands: paths.map(request).to_vec() }.to_bytes();
        let parts = with_modules(&["/a", "/b"]).split(Batch::access(&batch).unwrap(), [0, 1, 3, 4].into_iter());
        let module_view = |part: &Part| {
            let batch = Batch::access(&part.batch).unwrap();
            let commands: Vec<Request> = batch.commands.iter().map(|command| command.to_request()).collect();
            commands.into_iter().map(|c| (c.path, c.headers[0].value.clone(), c.headers.len())).collect::<Vec<_>>()
        };
        assert_eq!(
            parts.iter().map(|part| (part.mount, &part.positions[..])).collect::<Vec<_>>(),
            [(0, &[0, 3][..]), (1, &[1][..])]
        );
        assert_eq!(module_view(&parts[0]), [("/1".into(), b"/a".to_vec(), 1), ("/3".into(), b"/a".to_vec(), 1)]);
        assert_eq!(module_view(&parts[1]), [("/1".into(), b"/b".to_vec(), 1)]);
    }
}
