//! Detects the memory available to this process from the host and its cgroups, and how much of it is in use.

/// Returns the memory available to this process: the smaller of physical memory and any cgroup limit.
#[must_use]
pub fn memory_bytes() -> usize {
    let number = |text: String| text.trim().parse::<usize>().ok();
    let read = |path: &str| std::fs::read_to_string(path).ok();
    let total = field_bytes("/proc/meminfo", "MemTotal:").unwrap_or(4 << 30);
    let limits = limit_files(&read("/proc/self/cgroup").unwrap_or_default());
    limits.iter().filter_map(|file| read(file)).filter_map(number).fold(total, usize::min)
}

/// Returns the resident memory of this process, including the pages of its executable. It is 0 if the
/// operating system does not report it.
#[must_use]
pub fn resident_bytes() -> usize {
    field_bytes("/proc/self/status", "VmRSS:").unwrap_or(0)
}

/// Reads a size from a file in `/proc`.
fn field_bytes(path: &str, field: &str) -> Option<usize> {
    let text = std::fs::read_to_string(path).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"))?;
    Some(kib.trim().parse::<usize>().ok()? << 10)
}

/// Returns the paths of the memory limit files for the cgroups in `groups` (the contents of
/// `/proc/self/cgroup`) and their ancestors.
fn limit_files(groups: &str) -> Vec<String> {
    let mut files = Vec::new();
    for line in groups.lines().chain(["0::/", "0:memory:/"]) {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let groups = std::path::Path::new(path.trim_start_matches('/')).ancestors();
        files.extend(groups.map(|group| format!("{root}/{}/{file}", group.display()).replace("//", "/")));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_files_include_ancestor_cgroups() {
        let files = limit_files("12:cpu:/a\n5:memory:/system.slice/rutile\n");
        assert!(
            files.contains(&"/sys/fs/cgroup/memory/system.slice/rutile/memory.limit_in_bytes".to_owned())
        );
        assert!(files.contains(&"/sys/fs/cgroup/memory/system.slice/memory.limit_in_bytes".to_owned()));
        assert!(files.iter().all(|file| !file.contains("/a")));
        let files = limit_files("0::/system.slice/rutile.service\n");
        assert_eq!(files[0], "/sys/fs/cgroup/system.slice/rutile.service/memory.max");
        assert_eq!(files[2], "/sys/fs/cgroup/memory.max");
    }
}
