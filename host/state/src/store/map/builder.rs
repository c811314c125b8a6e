//! Bulk-loads a map from sorted entries, such as those of a snapshot. It builds the tree bottom-up, without a search
//! per entry.

use std::sync::Arc;

use super::packed::{Entry, NODE_MAX, Packed};
use super::{Branch, Map, Node, separator};

#[derive(Default)]
pub struct Builder {
    leaf: Option<Packed>,
    /// Full leaves, and the separator after each.
    leaves: Vec<Arc<Node>>,
    separators: Vec<Vec<u8>>,
    len: u64,
    bytes: u64,
}

impl Builder {
    /// # Panics
    /// If the key is not greater than the previous one.
    pub fn push(&mut self, entry: Entry<'_>) {
        let leaf = self.leaf.get_or_insert_with(Packed::new);
        if let Some(last) = leaf.len().checked_sub(1) {
            assert!(leaf.key(last) < entry.key(), "entries come in the order of their keys");
            if leaf.len() == NODE_MAX {
                self.separators.push(separator(leaf.key(last), entry.key()));
                self.leaves.push(Arc::new(Node::Leaf(std::mem::replace(leaf, Packed::new()))));
            }
        }
        leaf.push(entry);
        self.len += 1;
        self.bytes += entry.size();
    }

    pub fn finish(self) -> Map {
        let Builder { leaf, leaves: mut nodes, mut separators, len, bytes } = self;
        nodes.push(Arc::new(Node::Leaf(leaf.unwrap_or_else(Packed::new))));
        while nodes.len() > 1 {
            // Distribute the children evenly, so that no branch has only one.
            let count = nodes.len().div_ceil(NODE_MAX);
            let (least, more) = (nodes.len() / count, nodes.len() % count);
            let (mut below, mut between) = (nodes.into_iter(), separators.into_iter());
            (nodes, separators) = Default::default();
            for at in 0..count {
                let size = least + usize::from(at < more);
                let mut children = Vec::with_capacity(NODE_MAX + 1);
                children.extend(below.by_ref().take(size));
                let mut branch_separators = Packed::new();
                between
                    .by_ref()
                    .take(size - 1)
                    .for_each(|separator| branch_separators.push(Entry::new(&separator, b"")));
                nodes.push(Arc::new(Node::Branch(Branch::new(branch_separators, children))));
                separators.extend(between.next());
            }
        }
        Map { root: nodes.remove(0), len, bytes }
    }
}
