//! Keeps the retry of a role change from undoing another operator's later change.
//!
//! All attempts of a command carry the same *basis*, an index that was committed before the first. The leader sets the role only if
//! it knows that the member got no other role after the basis.

use crate::members::replacement::MembershipView;
use raftlet_entry::{NodeId, Role};

/// The roles that this leader has proposed in its term.
#[derive(Default)]
pub(super) struct RoleChanges {
    term: u64,
    /// Up to this index, an earlier leader may have changed any role.
    inherited: u64,
    /// With the log's last index at the time.
    proposed: Vec<(NodeId, Role, u64)>,
}

impl RoleChanges {
    pub fn enter_term(&mut self, current: &MembershipView) {
        if current.term > self.term {
            let inherited = current.log_id.map_or(0, |log_id| log_id.index);
            *self = RoleChanges { term: current.term, inherited, proposed: Vec::new() };
        }
    }

    /// Whether the role may be proposed, which is then recorded. Nodes before 0.5.0 send no basis.
    pub fn admit(&mut self, current: &MembershipView, id: NodeId, role: Role, basis: Option<u64>) -> bool {
        self.enter_term(current);
        let others = self.proposed.iter().filter(|(member, other, _)| *member == id && *other != role);
        // If a proposal has taken effect, its entry follows the recorded index.
        let is_in_effect = |role| current.nodes.get(&id).is_some_and(|member| member.role == role);
        let changed =
            others.map(|&(_, other, index)| index + u64::from(is_in_effect(other))).fold(self.inherited, u64::max);
        if basis.is_some_and(|basis| basis < changed) {
            return false;
        }
        match self.proposed.iter_mut().find(|(member, same, _)| (*member, *same) == (id, role)) {
            Some((.., index)) => *index = current.last_index.max(*index),
            None => self.proposed.push((id, role, current.last_index)),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftlet_entry::Member;
    use raftlet_entry::codec::log_id;

    #[test]
    fn no_retry_undoes_a_change_after_its_basis() {
        for seed in 0..500 {
            let (mut random, mut changes) = (fastrand::Rng::with_seed(seed), RoleChanges::default());
            let nodes = [0, 1].map(|id| (id, Member::default())).into();
            let (mut view, mut changed_at, mut commands) =
                (MembershipView { nodes, ..MembershipView::default() }, [0; 2], Vec::new());
            for _ in 0..40 {
                view.term += u64::from(random.u8(..10) == 0);
                commands.push((random.u64(..2), [Role::Voter, Role::Learner][random.usize(..2)], view.last_index));
                let (id, role, basis) = commands[commands.len() - 1 - random.usize(..commands.len().min(4))];
                if view.nodes[&id].role == role {
                    continue;
                }
                let is_admitted = changes.admit(&view, id, role, Some(basis));
                assert!(is_admitted || basis < view.last_index, "seed {seed}: a new command was rejected");
                assert!(!is_admitted || changed_at[id as usize] <= basis, "seed {seed}");
                if is_admitted && random.u8(..4) > 0 {
                    view.nodes.get_mut(&id).unwrap().role = role;
                    view.last_index += 1;
                    (changed_at[id as usize], view.log_id) =
                        (view.last_index, Some(log_id(view.term, view.last_index)));
                }
            }
        }
    }
}
