//! Keeps a data directory usable by the node's own user after root has run a CLI command in it. The thread switches its
//! effective user, so even files that libraries create belong to the directory's owner, and nothing has to be cleaned
//! up afterwards.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::process::{geteuid, parent_process_death_signal, set_parent_process_death_signal};
use rustix::thread::{CapabilitySet, Gid, Uid, capabilities, set_capabilities, set_thread_res_gid, set_thread_res_uid};

/// Makes this thread, and the threads that it starts, create files as the owner of `dir`, while keeping root's
/// capabilities. Does nothing unless the process runs as root.
pub fn make_files_for_owner(dir: &Path) {
    let Ok(owner) = fs::metadata(dir) else { return };
    if !geteuid().is_root() || owner.uid() == 0 {
        return;
    }
    let (user, group) = (Uid::from_raw(owner.uid()), Gid::from_raw(owner.gid()));
    let become_user = |user: Uid| set_thread_res_uid(None, user, None);
    // In a container, root may lack these capabilities. It then keeps creating files as root.
    let (Ok(capability_sets), Ok(signal)) = (capabilities(None), parent_process_death_signal()) else { return };
    if !capability_sets.effective.contains(CapabilitySet::DAC_OVERRIDE) || become_user(user).is_err() {
        return;
    }
    // The kernel clears the capabilities and the parent-death signal when the user changes.
    if set_capabilities(None, capability_sets).is_err() {
        let _ = become_user(Uid::ROOT);
    }
    let _ = set_parent_process_death_signal(signal);
    let _ = set_thread_res_gid(None, group, None);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_creates_files_as_the_directory_owner_and_keeps_its_privileges() {
        if !geteuid().is_root() {
            return println!("SKIPPED: only root can create files for another user");
        }
        let dir = tempfile::tempdir().unwrap();
        let (user_dir, root_dir) = (dir.path().join("theirs"), dir.path().join("ours"));
        [&user_dir, &root_dir].iter().for_each(|dir| fs::create_dir(dir).unwrap());
        std::os::unix::fs::chown(&user_dir, Some(12345), Some(12346)).unwrap();
        fs::set_permissions(&root_dir, std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
        let owner = |file: &Path| {
            fs::write(file, "x").unwrap();
            let made = fs::metadata(file).unwrap();
            (made.uid(), made.gid())
        };
        // Use a separate thread, because the change of user is permanent.
        std::thread::scope(|scope| {
            let made = scope.spawn(|| {
                make_files_for_owner(&root_dir);
                assert_eq!(owner(&user_dir.join("a")), (0, 0));
                make_files_for_owner(&user_dir);
                std::thread::scope(|scope| scope.spawn(|| owner(&user_dir.join("b"))).join().unwrap());
                [owner(&user_dir.join("c")), owner(&root_dir.join("d"))]
            });
            assert_eq!(made.join().unwrap(), [(12345, 12346); 2]);
        });
        assert_eq!(owner(&user_dir.join("e")), (0, 0));
    }
}
