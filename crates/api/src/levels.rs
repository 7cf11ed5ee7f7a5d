//! Groups keys by prefix for usage and traffic statistics. For example, all Kubernetes pods are in
//! the group `/registry/pods/`.

/// The rule that maps a key to its group's prefix: the separators between path levels, and the
/// number of levels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Levels {
    /// For each byte value, whether it separates path levels. Consecutive separators count as one.
    /// The table makes the cost per key independent of the number of separators.
    is_separator: [bool; 256],
    /// The number of path levels in a group's prefix.
    pub depth: usize,
}

impl Default for Levels {
    /// Groups by two levels separated by `/`, which gives one group for each kind of Kubernetes
    /// object.
    fn default() -> Self {
        Self::new(b"/", 2)
    }
}

impl Levels {
    /// Groups keys by their first `depth` levels, each of which ends with one of the `separators`.
    pub fn new(separators: &[u8], depth: usize) -> Self {
        let mut is_separator = [false; 256];
        separators.iter().for_each(|byte| is_separator[usize::from(*byte)] = true);
        Self { is_separator, depth }
    }

    /// Returns the length of the key's group prefix, counting levels from byte offset `from`. If
    /// the key has fewer than `depth` levels, returns `Err` with the end of its last complete
    /// level.
    pub fn prefix_len(&self, key: &[u8], from: usize) -> Result<usize, usize> {
        if self.depth == 0 {
            return Ok(from);
        }
        let mut end = from;
        let mut levels = 0;
        let mut is_inside = false;
        for (i, byte) in key.iter().enumerate().skip(from) {
            if !self.is_separator[usize::from(*byte)] {
                is_inside = true;
            } else if std::mem::take(&mut is_inside) {
                end = i + 1;
                levels += 1;
                if levels == self.depth {
                    return Ok(end);
                }
            }
        }
        Err(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_ends_with_its_separator() {
        let levels = Levels::default();
        let group = |key: &'static str, from| {
            levels
                .prefix_len(key.as_bytes(), from)
                .map(|end| &key[..end])
                .map_err(|end| &key[..end])
        };
        assert_eq!(group("/registry/pods/default/a", 0), Ok("/registry/pods/"));
        assert_eq!(group("registry/pods/default/a", 0), Ok("registry/pods/"));
        assert_eq!(group("/registry/pods/default/a", 10), Ok("/registry/pods/default/"));
        assert_eq!(group("//registry///pods/", 0), Ok("//registry///pods/"));
        for (key, shorter) in [("/registry/pods", "/registry/"), ("/a", ""), ("a", ""), ("", "")] {
            assert_eq!(group(key, 0), Err(shorter), "{key}");
        }
        let levels = Levels::new(b".:", 1);
        assert_eq!((levels.prefix_len(b"a:b.c", 0), levels.prefix_len(b"a/b", 0)), (Ok(2), Err(0)));
    }
}
