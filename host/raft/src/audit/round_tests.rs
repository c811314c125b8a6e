//! Tests of `round.rs`. The system tests cover what nodes do with a verdict.

use super::*;

fn at(applied: u64) -> Report {
    Report { applied: Some(applied), ..Report::default() }
}

fn round(voters: &[NodeId], reports: &[(NodeId, Report)]) -> Round {
    let reports: BTreeMap<_, _> = reports.iter().cloned().collect();
    let members = voters.iter().copied().chain(reports.keys().copied()).collect::<BTreeSet<_>>().len();
    Round { voters: voters.iter().copied().collect(), reports, members }
}

#[test]
fn nodes_are_compared_at_majority_and_common_indices() {
    let indices = |reports: &[(NodeId, Report)]| round(&[1, 2, 3], reports).indices();
    assert_eq!(indices(&[(1, at(90)), (2, at(80)), (3, at(70))]), [70, 80]);
    assert_eq!(indices(&[(1, at(90)), (2, at(90)), (3, at(90))]), [90]);
    assert_eq!(indices(&[(1, at(90)), (2, at(80))]), [80]);
    // The others no longer remember their digests at the index of a node that is far behind.
    let far = 2 * LAG_MAX;
    assert_eq!(indices(&[(1, at(far)), (2, at(far)), (3, at(5))]), [far]);
    // A single voter is still compared with the learners.
    assert_eq!(indices(&[(1, at(90)), (4, at(60))]), [60, 90]);
    assert_eq!(indices(&[(1, at(90)), (2, at(80)), (4, at(85))]), [80]);
    assert_eq!(indices(&[]), [0; 0]);
}

#[test]
fn suspended_node_is_compared_at_its_index_and_quarantined_node_is_skipped() {
    let suspended = Report { mismatch: Some((DigestKind::Chain, 40)), ..at(50) };
    let quarantined = Report { quarantined: true, ..at(45) };
    let round = round(&[1, 2, 3, 4], &[(1, at(90)), (2, at(80)), (3, suspended), (4, quarantined)]);
    assert_eq!(round.indices(), [50]);
    assert_eq!(round.ineligible(), [3, 4].into());
    assert!(round.healthy_voters().filter(|id| *id != 1).eq([2]));
    assert_eq!(round.node_digests(|_| Some([1; 16])).iter().map(|(id, _)| *id).collect::<Vec<_>>(), [1, 2, 3]);
}

#[test]
fn split_waits_for_lagging_voter() {
    let with_digest = |applied, digest: u8| Report { chain: vec![Some([digest; 16])], ..at(applied) };
    let without_digest = |applied| Report { chain: vec![None], ..at(applied) };
    let is_waited_for = |third: Option<Report>| {
        let mut reports = vec![(1, with_digest(50, 1)), (2, with_digest(50, 2))];
        reports.extend(third.map(|r| (3, r)));
        round(&[1, 2, 3], &reports).should_wait_for_lagging_voter(&[50])
    };
    assert!(is_waited_for(Some(without_digest(49))));
    assert!(!is_waited_for(None), "it can't be asked");
    assert!(!is_waited_for(Some(Report { held: true, ..without_digest(49) })), "it won't get there");
    assert!(!is_waited_for(Some(with_digest(50, 1))), "it is decided");
    assert!(!is_waited_for(Some(without_digest(90))), "it has forgotten");
}

#[test]
fn round_is_complete_when_all_report_same_index() {
    let voters = [1, 2, 3];
    assert!(round(&voters, &[(1, at(9)), (2, at(9)), (3, at(9))]).is_complete());
    assert!(!round(&voters, &[(1, at(9)), (2, at(9)), (3, at(8))]).is_complete());
    assert!(!round(&voters, &[(1, at(9)), (2, at(9))]).is_complete());
    assert!(round(&voters, &[(1, at(9)), (2, at(9)), (3, Report { quarantined: true, ..at(1) })]).is_complete());
    let digested = Report { contents: vec![(5, [1; 16])], ..at(9) };
    let reports = [(1, digested.clone()), (2, digested.clone()), (3, at(9))];
    assert!(!round(&voters, &reports).is_complete(), "node 3 hasn't digested the checkpoint yet");
    assert_eq!(
        round(&voters, &reports).comparisons(&[]),
        [Comparison { what: DigestKind::Content, index: 5, node_digests: vec![(1, [1; 16]), (2, [1; 16])] }]
    );
}
