//! Finds this process's cgroups.

use std::path::{Path, PathBuf};

/// Reads a small file of the kernel, or returns `None`. Tests replace it.
pub(crate) type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

pub(crate) fn read(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The directories of the process's cgroups that may have `controller`, and of their ancestors,
/// innermost first. Each comes with whether it is of version 2.
///
/// Some may be missing: in a container, `/proc/self/cgroup` may show the host's path while only the
/// root directory is visible.
pub(crate) fn directories(controller: &str, read: Read<'_>) -> Vec<(PathBuf, bool)> {
    let mut found = Vec::new();
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let is_version_2 = controllers.is_empty();
        if !is_version_2 && !controllers.split(',').any(|one| one == controller) {
            continue;
        }
        let root = Path::new("/sys/fs/cgroup").join(if is_version_2 { "" } else { controller });
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        found.extend(groups.map(|group| (root.join(group), is_version_2)));
    }
    found
}
