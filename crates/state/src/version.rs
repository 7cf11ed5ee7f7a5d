//! The etcd release that this program matches, and the version numbers that members agree on. Not here: etch's own
//! version (the binary prints it).

use std::fmt;
use std::str::FromStr;

use etch_api::ETCD_VERSION;

/// The etcd release that this program matches.
pub const ETCD: Version = Version::of_release(ETCD_VERSION);

/// The oldest cluster version that this program can join.
pub const MIN_CLUSTER: Version = Version { major: 3, minor: 0, patch: 0 };

/// The error if the cluster is newer than this program, which could skip unknown requests and diverge.
pub(crate) fn too_new(cluster: Version) -> Option<String> {
    (cluster > ETCD.cluster()).then(|| {
        format!(
            "invalid downgrade; server version is lower than determined cluster version: {} is lower than {cluster}",
            ETCD.cluster()
        )
    })
}

/// Three numbers, as in `3.7.0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The major version.
    pub major: u32,
    /// The minor version.
    pub minor: u32,
    /// The patch version, which a cluster version ignores.
    pub patch: u32,
}

impl Version {
    /// Parses `3.7.0` at compile time.
    const fn of_release(text: &str) -> Self {
        let bytes = text.as_bytes();
        let mut numbers = [0; 3];
        let mut at = 0;
        let mut place = 0;
        while at < bytes.len() {
            match bytes[at] {
                b'.' => place += 1,
                digit => numbers[place] = numbers[place] * 10 + (digit - b'0') as u32,
            }
            at += 1;
        }
        assert!(place == 2, "a release has three numbers");
        Self { major: numbers[0], minor: numbers[1], patch: numbers[2] }
    }

    /// The cluster or storage version of this release: without the patch.
    pub const fn cluster(self) -> Self {
        Self { patch: 0, ..self }
    }

    /// The one version that a cluster of this version may be downgraded to.
    pub const fn one_minor_lower(self) -> Option<Self> {
        match self.minor.checked_sub(1) {
            Some(minor) => Some(Self { minor, patch: 0, ..self }),
            None => None,
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

impl FromStr for Version {
    type Err = ();

    /// Reads `3.7.1`; what follows a `-` or `+` in the last number is skipped.
    fn from_str(text: &str) -> Result<Self, ()> {
        let core = text.split(['-', '+']).next().unwrap_or_default();
        let mut numbers = core.split('.').map(|n| n.parse::<u32>().map_err(|_| ()));
        let mut next = || numbers.next().ok_or(())?;
        let version = Self { major: next()?, minor: next()?, patch: next()? };
        if numbers.next().is_some() { Err(()) } else { Ok(version) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_it_writes() {
        assert_eq!(ETCD_VERSION.parse(), Ok(ETCD));
        assert_eq!(ETCD.to_string(), ETCD_VERSION);
        assert_eq!(ETCD.cluster().to_string(), format!("{}.0", etch_api::API_VERSION));
        assert_eq!(Version::of_release("3.10.25"), Version { major: 3, minor: 10, patch: 25 });
        assert_eq!("3.8.0-alpha.0".parse(), Ok(Version { major: 3, minor: 8, patch: 0 }));
        for bad in ["", "3", "3.7", "3.7.x", "3.7.1.2", "v3.7.1"] {
            assert_eq!(bad.parse::<Version>(), Err(()), "{bad}");
        }
    }
}
