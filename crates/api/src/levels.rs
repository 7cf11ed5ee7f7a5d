//! How keys are grouped by their beginnings, for those who count: `/registry/pods/` for all pods of Kubernetes. Not here:
//! what is counted.

/// Separators, and how many levels make a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Levels {
    /// By byte: whether a level ends with it, or with several such in a row. As a table, so that a key takes the same time
    /// however many separators there are.
    is_separator: [bool; 256],
    /// Levels of a group's prefix.
    pub depth: usize,
}

impl Default for Levels {
    /// As keys of Kubernetes are made: one group for each kind of object.
    fn default() -> Self {
        Self::new(b"/", 2)
    }
}

impl Levels {
    /// `depth` levels, each of which ends with one of the `separators`.
    pub fn new(separators: &[u8], depth: usize) -> Self {
        let mut is_separator = [false; 256];
        separators.iter().for_each(|byte| is_separator[usize::from(*byte)] = true);
        Self { is_separator, depth }
    }

    /// Where the prefix of the key's group ends, with levels counted from the byte `from` on; as an error where the
    /// key has fewer levels than groups have.
    pub fn prefix_len(&self, key: &[u8], from: usize) -> Result<usize, usize> {
        if self.depth == 0 {
            return Ok(from);
        }
        let (mut end, mut levels, mut is_inside) = (from, 0, false);
        for (i, byte) in key.iter().enumerate().skip(from) {
            if !self.is_separator[usize::from(*byte)] {
                is_inside = true;
            } else if std::mem::take(&mut is_inside) {
                (end, levels) = (i + 1, levels + 1);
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
