//! Decides which digest is correct at one log index: the one that more than half of *all* voters have. Unreachable
//! voters count towards the total. This file has no I/O; `mod.rs` collects the digests and acts on the decision.

use std::collections::BTreeMap;

use raftlet_entry::NodeId;
use raftlet_state::ShortDigest;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// A majority of the voters has the digest `expected`.
    Majority { expected: ShortDigest, minority: Vec<NodeId> },
    /// Voters disagree, and no digest has a majority. Maps each digest to the nodes that reported it.
    Split(BTreeMap<ShortDigest, Vec<NodeId>>),
    /// The voters that responded agree, but they are not a majority.
    Unknown,
}

/// `node_digests` has one element for each voter that knows its digest at the index. `voters` is the total number of voters.
pub fn decide(node_digests: &[(NodeId, ShortDigest)], voters: usize) -> Decision {
    let mut by_digest: BTreeMap<ShortDigest, Vec<NodeId>> = BTreeMap::new();
    for (node, digest) in node_digests {
        by_digest.entry(*digest).or_default().push(*node);
    }
    let majority = by_digest.iter().find(|(_, nodes)| 2 * nodes.len() > voters).map(|(digest, _)| *digest);
    match majority {
        Some(expected) => {
            let minority = by_digest.into_iter().filter(|(digest, _)| *digest != expected).flat_map(|(_, nodes)| nodes);
            Decision::Majority { expected, minority: minority.collect() }
        }
        None if by_digest.len() > 1 => Decision::Split(by_digest),
        None => Decision::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ShortDigest = [1; 16];
    const B: ShortDigest = [2; 16];
    const C: ShortDigest = [3; 16];

    fn expected(expected: ShortDigest, minority: &[NodeId]) -> Decision {
        Decision::Majority { expected, minority: minority.to_vec() }
    }

    fn is_split(node_digests: &[(NodeId, ShortDigest)], voters: usize) -> bool {
        matches!(decide(node_digests, voters), Decision::Split(_))
    }

    #[test]
    fn majority_of_all_voters_decides_digest() {
        assert_eq!(decide(&[(1, A), (2, A), (3, A)], 3), expected(A, &[]));
        assert_eq!(decide(&[(1, A), (2, B), (3, A)], 3), expected(A, &[2]));
        assert_eq!(decide(&[(1, A), (2, A)], 3), expected(A, &[]));
        assert_eq!(decide(&[(1, A), (2, A), (3, A), (4, B), (5, C)], 5), expected(A, &[4, 5]));
        assert_eq!(decide(&[(1, A), (2, A), (3, A), (4, B)], 5), expected(A, &[4]));
        assert_eq!(decide(&[(1, A)], 1), expected(A, &[]));
    }

    #[test]
    fn tie_or_majority_of_responders_only_is_split() {
        assert!(is_split(&[(1, A), (2, B)], 2));
        assert!(is_split(&[(1, A), (2, A), (3, B), (4, B)], 4));
        assert!(is_split(&[(1, A), (2, A), (3, B)], 4));
        assert_eq!(decide(&[(1, A), (2, A), (3, A), (4, B)], 4), expected(A, &[4]));
        // One of three is down.
        assert!(is_split(&[(1, A), (2, B)], 3));
        assert!(is_split(&[(1, A), (2, A), (3, B)], 5));
        assert!(is_split(&[(1, A), (2, B), (3, C)], 3));
    }

    #[test]
    fn agreeing_minority_is_undecided() {
        assert_eq!(decide(&[], 3), Decision::Unknown);
        assert_eq!(decide(&[(1, A)], 3), Decision::Unknown);
        assert_eq!(decide(&[(1, A)], 2), Decision::Unknown);
        assert_eq!(decide(&[(1, A), (2, A)], 4), Decision::Unknown);
    }
}
