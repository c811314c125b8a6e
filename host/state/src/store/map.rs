//! A persistent (copy-on-write) ordered map of byte strings, which holds a module's data. Cloning is O(1), and a write
//! copies only the shared nodes on its path. Queries, snapshots and digests can therefore read an old state without
//! blocking apply. `overlay.rs` adds rollback.
//!
//! It is a B+tree of `Arc` nodes. Each node packs its keys, and a leaf also its small values, into one buffer
//! (`map/packed.rs`). `docs/internals/decisions.md` explains why we don't use a crate for this.

mod builder;
mod cursor;
mod packed;

use std::fmt;
use std::sync::{Arc, Weak};

pub use builder::Builder;
pub use cursor::{Ascending, Descending};
use cursor::{Cursor, Edge};
pub use packed::{Entry, Long, Old};
use packed::{NODE_MAX, Packed, common_prefix_len};

/// A node with fewer items is merged with a sibling, or rebalanced.
const NODE_MIN: usize = NODE_MAX / 4;

/// The map. Cloning is O(1).
#[derive(Clone)]
pub struct Map {
    root: Arc<Node>,
    len: u64,
    bytes: u64,
}

/// Recognizes a map that hasn't changed, without keeping its content alive. A write never changes a node in place while a
/// `Weak` points to it.
#[derive(Debug, Clone)]
pub struct Version(Weak<Node>);

impl PartialEq for Version {
    fn eq(&self, other: &Version) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

// Each node has its own allocation already, so boxing a variant would only add an indirection to each lookup.
#[allow(clippy::large_enum_variant)]
#[derive(Clone)]
enum Node {
    Leaf(Packed),
    Branch(Branch),
}

/// Children in key order, at least two, and one separator fewer: every key in the child after a separator is at or
/// above it, every key before it below. A separator is a key without a value.
#[derive(Clone)]
struct Branch {
    separators: Packed,
    children: Vec<Arc<Node>>,
    /// The number of keys in this subtree, so that a range can be counted without visiting it.
    keys: u64,
}

/// The right half of a node that was split, with the separator before it.
type Split = (Vec<u8>, Arc<Node>);

impl Map {
    pub fn new() -> Self {
        Map { root: Arc::new(Node::Leaf(Packed::new())), len: 0, bytes: 0 }
    }

    pub fn version(&self) -> Version {
        Version(Arc::downgrade(&self.root))
    }

    /// Number of keys.
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Bytes of all keys and values together, without the tree's own overhead.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn get(&self, key: &[u8]) -> Option<Entry<'_>> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.search(key).ok().map(|at| leaf.get(at)),
                Node::Branch(branch) => node = &branch.children[branch.child_at(key)],
            }
        }
    }

    /// Returns true if the key existed.
    pub fn insert(&mut self, entry: Entry<'_>) -> bool {
        self.insert_over(entry, |_| ()).is_some()
    }

    /// Inserts an entry. If the key existed, returns the result of calling `keep` on the old value.
    pub fn insert_over<T>(&mut self, entry: Entry<'_>, keep: impl FnOnce(Old<'_>) -> T) -> Option<T> {
        let mut replaced = None;
        let (_, split) = insert(&mut self.root, entry, |old| replaced = Some((old.len(), keep(old))));
        if let Some((separator, right)) = split {
            let mut separators = Packed::new();
            separators.push(Entry::new(&separator, b""));
            let mut children = Vec::with_capacity(NODE_MAX + 1);
            children.extend([Arc::clone(&self.root), right]);
            self.root = Arc::new(Node::Branch(Branch::new(separators, children)));
        }
        self.bytes += entry.size();
        match replaced {
            Some((value_len, result)) => {
                self.bytes -= (entry.key().len() + value_len) as u64;
                Some(result)
            }
            None => {
                self.len += 1;
                None
            }
        }
    }

    /// Returns true if the key existed.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        self.take(key, |_| ()).is_some()
    }

    /// Removes a key. If it existed, returns the result of calling `keep` on its value.
    pub fn take<T>(&mut self, key: &[u8], keep: impl FnOnce(Old<'_>) -> T) -> Option<T> {
        // A miss must not copy the path.
        self.get(key)?;
        let (value_len, result) = remove(&mut self.root, key, |old| (old.len(), keep(old)))?;
        if let Node::Branch(Branch { children, .. }) = &*self.root
            && let [only] = children.as_slice()
        {
            self.root = Arc::clone(only);
        }
        self.len -= 1;
        self.bytes -= (key.len() + value_len) as u64;
        Some(result)
    }

    /// Entries from `start` (inclusive) to `end` (exclusive), in key order. An absent bound is open.
    pub fn range<'a>(&'a self, start: Option<&[u8]>, end: Option<&'a [u8]>) -> Ascending<'a> {
        Ascending { cursor: Cursor::at(&self.root, start, Edge::First), end }
    }

    /// The same entries in the opposite order.
    pub fn range_descending<'a>(&'a self, start: Option<&'a [u8]>, end: Option<&[u8]>) -> Descending<'a> {
        Descending { cursor: Cursor::at(&self.root, end, Edge::Last), start }
    }

    /// Counts the keys in a range, in O(log n).
    pub fn count(&self, start: Option<&[u8]>, end: Option<&[u8]>) -> u64 {
        let before = start.map_or(0, |start| self.count_below(start));
        end.map_or(self.len, |end| self.count_below(end)).saturating_sub(before)
    }

    fn count_below(&self, bound: &[u8]) -> u64 {
        let (mut node, mut below) = (&*self.root, 0);
        loop {
            match node {
                Node::Leaf(leaf) => return below + leaf.search(bound).unwrap_or_else(|at| at) as u64,
                Node::Branch(branch) => {
                    let at = branch.child_at(bound);
                    below += branch.keys_before(at);
                    node = &branch.children[at];
                }
            }
        }
    }

    /// All entries, in key order.
    pub fn iter(&self) -> Ascending<'_> {
        self.range(None, None)
    }
}

impl Default for Map {
    fn default() -> Self {
        Map::new()
    }
}

impl<'a> FromIterator<Entry<'a>> for Map {
    fn from_iter<I: IntoIterator<Item = Entry<'a>>>(entries: I) -> Self {
        let mut map = Map::new();
        for entry in entries {
            map.insert(entry);
        }
        map
    }
}

impl fmt::Debug for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Map").field("len", &self.len).field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl Node {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.len(),
            Node::Branch(branch) => branch.children.len(),
        }
    }

    /// Keys in this node and below.
    fn keys(&self) -> u64 {
        match self {
            Node::Leaf(leaf) => leaf.len() as u64,
            Node::Branch(branch) => branch.keys,
        }
    }
}

fn keys(nodes: &[Arc<Node>]) -> u64 {
    nodes.iter().map(|node| node.keys()).sum()
}

impl Branch {
    fn new(separators: Packed, children: Vec<Arc<Node>>) -> Self {
        let keys = keys(&children);
        Branch { separators, children, keys }
    }

    /// The number of keys in the children before `child`. Sums whichever side has fewer children.
    fn keys_before(&self, child: usize) -> u64 {
        let (before, after) = self.children.split_at(child);
        if before.len() <= after.len() { keys(before) } else { self.keys - keys(after) }
    }

    /// The child whose range holds `key`.
    fn child_at(&self, key: &[u8]) -> usize {
        self.separators.search(key).map_or_else(|at| at, |at| at + 1)
    }

    /// See [`share`]; `between` is the separator of the two.
    fn share(&mut self, between: &[u8], more: &Branch) -> Option<Split> {
        let (left_len, total) = (self.children.len(), self.children.len() + more.children.len());
        let between = Entry::new(between, b"");
        self.keys += more.keys;
        if total <= NODE_MAX {
            self.separators.push(between);
            self.separators.append(&more.separators, 0..more.separators.len());
            self.children.extend(more.children.iter().cloned());
            return None;
        }
        let half = total / 2;
        if left_len < half {
            let moved = half - left_len;
            self.separators.push(between);
            self.separators.append(&more.separators, 0..moved - 1);
            self.children.extend(more.children[..moved].iter().cloned());
            let separators = more.separators.part(moved..more.separators.len());
            let mut children = Vec::with_capacity(NODE_MAX + 1);
            children.extend(more.children[moved..].iter().cloned());
            return Some((more.separators.key(moved - 1).to_vec(), self.new_right_sibling(separators, children)));
        }
        let mut separators = self.separators.split_off(half);
        separators.push(between);
        separators.append(&more.separators, 0..more.separators.len());
        let up = self.separators.key(half - 1).to_vec();
        self.separators.truncate(half - 1);
        let mut children = Vec::with_capacity(NODE_MAX + 1);
        children.extend(self.children.drain(half..));
        children.extend(more.children.iter().cloned());
        Some((up, self.new_right_sibling(separators, children)))
    }

    /// Creates the right sibling from children that have moved out of this node, and subtracts their keys from its
    /// count.
    fn new_right_sibling(&mut self, separators: Packed, children: Vec<Arc<Node>>) -> Arc<Node> {
        let right = Branch::new(separators, children);
        self.keys -= right.keys;
        Arc::new(Node::Branch(right))
    }

    /// Splits off the children from `cut` on. Returns them as a node, with the separator before it.
    fn split_off(&mut self, cut: usize) -> Split {
        let separators = self.separators.split_off(cut);
        let up = self.separators.key(cut - 1).to_vec();
        self.separators.truncate(cut - 1);
        let mut children = Vec::with_capacity(NODE_MAX + 1);
        children.extend(self.children.drain(cut..));
        (up, self.new_right_sibling(separators, children))
    }
}

/// Returns whether the key is new, and the right half if the node had to be split. `keep` sees the value that is replaced, if
/// there is one.
fn insert(node: &mut Arc<Node>, entry: Entry<'_>, keep: impl FnOnce(Old<'_>)) -> (bool, Option<Split>) {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => match leaf.search(entry.key()) {
            Ok(at) => {
                keep(leaf.old(at));
                leaf.set_value(at, entry);
                (false, None)
            }
            Err(at) => {
                let is_ascending = at == usize::from(leaf.after_last);
                leaf.insert(at, entry);
                if leaf.len() <= NODE_MAX {
                    return (true, None);
                }
                // When keys are inserted in ascending order, keep the leaves full instead of half full. If other keys follow
                // them, split those off.
                let is_run = at == NODE_MAX || is_ascending && at >= NODE_MAX / 2;
                let cut = if is_run { NODE_MAX.min(at + 1) } else { leaf.len() / 2 };
                (true, Some(split_leaf(leaf, cut)))
            }
        },
        Node::Branch(branch) => {
            let at = branch.child_at(entry.key());
            let (is_new, split) = insert(&mut branch.children[at], entry, keep);
            branch.keys += u64::from(is_new);
            if let Some((separator, right)) = split {
                branch.separators.insert(at, Entry::new(&separator, b""));
                branch.children.insert(at + 1, right);
            }
            (is_new, (branch.children.len() > NODE_MAX).then(|| branch.split_off(NODE_MAX / 2)))
        }
    }
}

fn split_leaf(leaf: &mut Packed, cut: usize) -> Split {
    let right = leaf.split_off(cut);
    (separator(leaf.key(cut - 1), right.key(0)), Arc::new(Node::Leaf(right)))
}

/// Merges a right sibling into `leaf`. If one node can't hold both, distributes the entries evenly and returns the new
/// right node.
fn share(leaf: &mut Packed, more: &Packed) -> Option<Split> {
    let (left_len, total) = (leaf.len(), leaf.len() + more.len());
    if total <= NODE_MAX {
        leaf.append(more, 0..more.len());
        return None;
    }
    let half = total / 2;
    let right = if left_len < half {
        leaf.append(more, 0..half - left_len);
        more.part(half - left_len..more.len())
    } else {
        let mut right = leaf.split_off(half);
        right.append(more, 0..more.len());
        right
    };
    Some((separator(leaf.key(half - 1), right.key(0)), Arc::new(Node::Leaf(right))))
}

/// The shortest prefix of `right` that is above `left`.
fn separator(left: &[u8], right: &[u8]) -> Vec<u8> {
    right[..common_prefix_len(left, right) + 1].to_vec()
}

/// `keep` sees the value that is removed.
fn remove<T>(node: &mut Arc<Node>, key: &[u8], keep: impl FnOnce(Old<'_>) -> T) -> Option<T> {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => leaf.search(key).ok().map(|at| {
            let result = keep(leaf.old(at));
            leaf.remove(at);
            result
        }),
        Node::Branch(branch) => {
            let at = branch.child_at(key);
            let removed = remove(&mut branch.children[at], key, keep);
            branch.keys -= u64::from(removed.is_some());
            if branch.children[at].len() < NODE_MIN {
                join_neighbours(branch, at.min(branch.children.len() - 2));
            }
            removed
        }
    }
}

/// Joins the children at `left` and `left + 1`, or shares their content evenly if one node can't hold it.
fn join_neighbours(branch: &mut Branch, left: usize) {
    let right = branch.children.remove(left + 1);
    let between = branch.separators.key(left).to_vec();
    branch.separators.remove(left);
    let split = match (Arc::make_mut(&mut branch.children[left]), &*right) {
        (Node::Leaf(leaf), Node::Leaf(more)) => share(leaf, more),
        (Node::Branch(left_branch), Node::Branch(more)) => left_branch.share(&between, more),
        _ => unreachable!("all leaves of a B-tree have the same depth"),
    };
    if let Some((separator, right)) = split {
        branch.separators.insert(left, Entry::new(&separator, b""));
        branch.children.insert(left + 1, right);
    }
}

#[cfg(test)]
mod tests;
