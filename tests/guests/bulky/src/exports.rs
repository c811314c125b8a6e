//! The exports `maintenance` and `tables`, in the canonical ABI. The items of a list share one string, so the host's copy is far larger
//! than the module's.

use super::{size, text};

fn string(text: String) -> [usize; 2] {
    let text = text.leak();
    [text.as_ptr() as usize, text.len()]
}

fn list(item: &[usize], count: usize) -> [usize; 2] {
    [item.repeat(count).leak().as_ptr() as usize, count]
}

fn progress(cursor_bytes: usize, is_done: bool) -> *const usize {
    let messages = list(&string(text(10_000)), size("MESSAGES"));
    [&string(text(cursor_bytes))[..], &[is_done.into()], &messages, &messages].concat().leak().as_ptr()
}

#[unsafe(export_name = "raftlet:machine/maintenance@0.1.0#start")]
extern "C" fn start(_: u32, _: u32, _: u32, _: u32, _: u32) -> *const usize {
    progress(size("START"), false)
}

#[unsafe(export_name = "raftlet:machine/maintenance@0.1.0#step")]
extern "C" fn step(_: u32, _: u32) -> *const usize {
    progress(0, true)
}

#[unsafe(export_name = "raftlet:machine/maintenance@0.1.0#check-written")]
extern "C" fn check_written(_: u32, count: u32) -> u32 {
    count
}

#[unsafe(export_name = "raftlet:machine/tables@0.1.0#get-tables")]
extern "C" fn get_tables() -> *const usize {
    list(&[string("t".into()), string("u8".into())].concat(), 10_000).to_vec().leak().as_ptr()
}

/// Accepts a single change. Otherwise it returns a thousand rejections for each.
#[unsafe(export_name = "raftlet:machine/tables@0.1.0#change-records")]
extern "C" fn change_records(_: u32, count: usize, _: u32) -> *const usize {
    list(&[&[0][..], &string(text(10_000))].concat(), 1_000 * (count - 1)).to_vec().leak().as_ptr()
}
