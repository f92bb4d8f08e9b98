//! What is kept outside the clone, in `$XDG_CACHE_HOME/cored` or `~/.cache/cored`. It can be
//! deleted between runs.
//!
//! ```text
//! debug-RUSTC.tar, release-RUSTC.tar   compiled dependencies, copied into a fresh clone's target/
//! tools/                               third-party binaries
//! passed                               which suites have passed at which commits, latest last
//! ```
//!
//! The workspace's own crates are never reused. Cargo judges them by modification time, and the
//! tests contain their clone's path, so a shared build directory could test another clone's code.

use std::io::{self, Write as _};
use std::path::Path;
use std::{env, fs};

use crate::environment::output;

pub struct Cache {
    directory: String,
    rustc_version: String,
}

impl Cache {
    pub fn open() -> io::Result<Cache> {
        let home = || env::var("HOME").map(|home| home + "/.cache");
        let parent = env::var("XDG_CACHE_HOME").or_else(|_| home()).map_err(io::Error::other)?;
        let rustc_version = output("rustc", &["-V"])?.split(' ').nth(1).unwrap_or("").to_owned();
        let cache = Cache { directory: parent + "/cored", rustc_version };
        fs::create_dir_all(cache.tools())?;
        Ok(cache)
    }

    pub fn tools(&self) -> String {
        format!("{}/tools", self.directory)
    }

    /// Unpacks the dependencies of the profiles that this clone has not built yet. Returns those
    /// profiles.
    pub fn restore(&self) -> io::Result<Vec<&'static str>> {
        let mut fresh = vec!["debug", "release"];
        fresh.retain(|profile| !Path::new("target").join(profile).exists());
        fs::create_dir_all("target")?;
        for archive in fresh.iter().map(|profile| self.archive(profile)) {
            if Path::new(&archive).exists() {
                eprintln!("Unpacking {archive}");
                output("tar", &["-xf", &archive, "--no-same-owner", "-C", "target"])?;
            }
        }
        Ok(fresh)
    }

    /// Archives the dependencies of these profiles. A failure only slows the next run down.
    pub fn save(&self, profiles: &[&str]) {
        const SCRIPT: &str = r#"cd target && [ -d "$1" ] || exit 0
            tar -cf "$2.$$" --format=posix --exclude='*cored*' "$1/build" &&
            mv "$2.$$" "$2" || { rm -f "$2.$$"; exit 1; }"#;
        for profile in profiles {
            if let Err(error) =
                output("bash", &["-c", SCRIPT, "-", profile, &self.archive(profile)])
            {
                eprintln!("The cache was not updated: {error}");
            }
        }
    }

    fn archive(&self, profile: &str) -> String {
        format!("{}/{profile}-{}.tar", self.directory, self.rustc_version)
    }

    /// Each line is `COMMIT SUITE`.
    pub fn passed(&self) -> String {
        fs::read_to_string(format!("{}/passed", self.directory)).unwrap_or_default()
    }

    pub fn add_passed(&self, commit: &str, suite: &str) -> io::Result<()> {
        let path = format!("{}/passed", self.directory);
        let mut file = fs::File::options().create(true).append(true).open(path)?;
        // One write, because suites can finish concurrently.
        file.write_all(format!("{commit} {suite}\n").as_bytes())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_workspace_has_only_names_that_the_archives_exclude() {
        let packages = include_str!("../../../Cargo.lock").split("[[package]]\n").skip(1);
        for own in packages.filter(|package| !package.contains("\nsource = ")) {
            assert!(own.starts_with("name = \"cored"), "{own}");
        }
    }
}
