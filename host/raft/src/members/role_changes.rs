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
        let changed = others.map(|(.., index)| *index).fold(self.inherited, u64::max);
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
    use raftlet_entry::codec::log_id;

    #[test]
    fn each_command_sets_its_role_at_most_once() {
        for seed in 0..500 {
            let (mut random, mut changes) = (fastrand::Rng::with_seed(seed), RoleChanges::default());
            let (mut view, mut roles, mut commands) = (MembershipView::default(), [Role::Voter; 2], Vec::new());
            for _ in 0..40 {
                view.term += u64::from(random.u8(..10) == 0);
                commands.push((
                    random.usize(..2),
                    [Role::Voter, Role::Learner][random.usize(..2)],
                    view.last_index,
                    false,
                ));
                let retried = commands.len() - 1 - random.usize(..commands.len().min(4));
                let (member, role, basis, was_applied) = &mut commands[retried];
                if roles[*member] == *role {
                    continue;
                }
                let is_admitted = changes.admit(&view, *member as NodeId, *role, Some(*basis));
                assert!(is_admitted || *basis < view.last_index, "seed {seed}: a new command was rejected");
                if is_admitted && random.u8(..4) > 0 {
                    assert!(!std::mem::replace(was_applied, true), "seed {seed}");
                    roles[*member] = *role;
                    view.last_index += 1;
                    view.log_id = Some(log_id(view.term, view.last_index));
                }
            }
        }
    }
}
