//! Validates the simulation on sample programs: it must find each known bug, and report none in the correct programs.

use std::fs;
use std::path::Path;
use std::process::Command;

use fastrand::Rng;
use raftlet_tests::disk_replay::{MODES, Recording};
use raftlet_tests::seed;

/// Builds of each cut and mode.
const SEEDS: u64 = 3;

/// Runs the sample above the recorder; how many of all cuts lost an acknowledged number, and how many there were.
fn losses(strategy: &str) -> (usize, usize) {
    let mut rng = seed::rng(strategy);
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (root, out) = (directory.path().join("root"), directory.path().join("record"));
    fs::create_dir(&root).expect("a new directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_power_sample"));
    let output = command.arg(strategy).arg(root.join("sample")).envs(Recording::environment(&root, &out)).output();
    let output = output.expect("the sample runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let acknowledged: Vec<(u64, u64)> = String::from_utf8(output.stdout)
        .expect("the sample writes ASCII")
        .lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(number, time)| (number.parse().expect("a number"), time.parse().expect("a time")))
        .collect();
    assert_eq!(acknowledged.len(), 8);
    let mut recording = Recording::new(&root);
    recording.add_run(&out, "sample").expect("the record is whole");
    let (mut lost, mut cuts) = (0, 0);
    let mut replay = recording.replay();
    for position in 0..=recording.records.len() {
        replay.advance(position);
        let time = recording.time_of(position);
        let expected = acknowledged.iter().filter(|(_, at)| *at < time).map(|(number, _)| *number).max().unwrap_or(0);
        for (mode, _) in MODES.iter().flat_map(|mode| (0..SEEDS).map(move |seed| (mode, seed))) {
            let target = tempfile::tempdir().expect("a temporary directory");
            replay.build(*mode, &mut Rng::with_seed(rng.u64(..)), target.path()).expect("the directory can be written");
            cuts += 1;
            lost += usize::from(!has_numbers(&target.path().join("sample"), strategy, expected));
        }
    }
    println!("{strategy}: {lost} of {cuts} cuts lost what was acknowledged");
    (lost, cuts)
}

/// Whether the numbers up to this one are there: all of them in one file, or the last or a later one in a file of its own.
fn has_numbers(directory: &Path, strategy: &str, expected: u64) -> bool {
    if expected == 0 {
        return true;
    }
    if strategy.starts_with("append") {
        let bytes = fs::read(directory.join("numbers")).unwrap_or_default();
        (1..=expected).all(|n| {
            let value = n.to_le_bytes().repeat(700);
            let from = (n as usize - 1) * value.len();
            bytes.get(from..from + value.len()) == Some(&value)
        })
    } else {
        let bytes = fs::read(directory.join("number")).unwrap_or_default();
        (expected..=8).any(|n| bytes == n.to_le_bytes().repeat(700))
    }
}

#[test]
fn correct_programs_lose_nothing() {
    for strategy in ["append", "replace"] {
        assert_eq!(losses(strategy).0, 0, "{strategy}");
    }
}

#[test]
fn each_known_bug_is_found() {
    let strategies = ["append-acknowledged-early", "append-without-directory-sync"];
    let more = ["replace-without-file-sync", "replace-without-directory-sync"];
    for strategy in strategies.into_iter().chain(more) {
        assert!(losses(strategy).0 > 0, "{strategy} was not caught");
    }
}
