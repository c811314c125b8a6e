//! A sample program for testing the power-cut simulation itself. It stores numbers and acknowledges each as durable,
//! either correctly or with a bug that the simulation must detect. Usage: `power_sample WAY DIRECTORY`. An acknowledgement
//! is a line on standard output with the number and the time (CLOCK_MONOTONIC, ns).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raftlet_tests::clock::monotonic_ns;

const NUMBERS: u64 = 8;
/// Over a page, so that it can be torn.
const COPIES: usize = 700;

fn main() -> io::Result<()> {
    let mut args = std::env::args_os().skip(1);
    let strategy = args.next().and_then(|w| w.into_string().ok()).expect("a way");
    let directory = PathBuf::from(args.next().expect("a directory"));
    fs::create_dir(&directory)?;
    sync_directory(directory.parent().expect("a directory in another one"))?;
    match strategy.as_str() {
        "append" => append(&directory, true, true),
        "append-acknowledged-early" => append(&directory, true, false),
        "append-without-directory-sync" => append(&directory, false, true),
        "replace" => replace(&directory, true, true),
        "replace-without-file-sync" => replace(&directory, false, true),
        "replace-without-directory-sync" => replace(&directory, true, false),
        other => panic!("there is no way {other:?}"),
    }
}

/// One file that grows.
fn append(directory: &Path, directory_synced: bool, sync_before_ack: bool) -> io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(directory.join("numbers"))?;
    if directory_synced {
        sync_directory(directory)?;
    }
    for number in 1..=NUMBERS {
        let value = value(number);
        file.write_all_at(&value, (number - 1) * value.len() as u64)?;
        if sync_before_ack {
            file.sync_data()?;
        }
        acknowledge(number);
        if !sync_before_ack {
            file.sync_data()?;
        }
    }
    Ok(())
}

/// One file that is replaced by another.
fn replace(directory: &Path, file_synced: bool, directory_synced: bool) -> io::Result<()> {
    for number in 1..=NUMBERS {
        let new = directory.join("number.new");
        let mut file = File::create(&new)?;
        file.write_all(&value(number))?;
        if file_synced {
            file.sync_all()?;
        }
        fs::rename(&new, directory.join("number"))?;
        if directory_synced {
            sync_directory(directory)?;
        }
        acknowledge(number);
    }
    Ok(())
}

fn value(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(COPIES)
}

fn acknowledge(number: u64) {
    println!("{number} {}", monotonic_ns());
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
