//! Paths and queries as Go's `net/http` and `net/url` read them.

use std::borrow::Cow;

/// The name-value pairs of a query.
pub fn pairs(query: Option<&str>) -> Vec<(String, String)> {
    form_urlencoded::parse(query.unwrap_or_default().as_bytes()).into_owned().collect()
}

/// The unescaped path, for routing. A path with an escaped slash stays as it is, since that slash is part of a name.
pub(super) fn plain(path: &str) -> Cow<'_, str> {
    let plain = etch_transcode::unescaped(path);
    let slashes = |path: &str| path.matches('/').count();
    if slashes(&plain) == slashes(path) { plain } else { Cow::Borrowed(path) }
}

/// The path without `.`, `..` and double slashes; `None` if it is already clean.
pub fn cleaned(path: &str) -> Option<String> {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    let mut clean = format!("/{}", parts.join("/"));
    if path.ends_with('/') && clean != "/" {
        clean.push('/');
    }
    (clean != path).then_some(clean)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_split_and_unescaped() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(pairs(None), []);
        assert_eq!(
            pairs(Some("verbose&exclude=a%20b&exclude=c+d&&x=1=2")),
            [pair("verbose", ""), pair("exclude", "a b"), pair("exclude", "c d"), pair("x", "1=2")]
        );
    }

    #[test]
    fn paths_are_found_without_escapes() {
        for (path, name) in [
            ("/%76ersion", "/version"),
            ("/livez/serializable%5Fread", "/livez/serializable_read"),
            ("/livez%2fserializable%5Fread", "/livez%2fserializable%5Fread"),
            ("/a+b", "/a+b"),
            ("/%zz", "/%zz"),
        ] {
            assert_eq!(plain(path), name);
        }
    }

    #[test]
    fn paths_are_cleaned() {
        for (path, clean) in [
            ("//health", Some("/health")),
            ("/a/../health", Some("/health")),
            ("/health/.", Some("/health")),
            ("/../..", Some("/")),
            ("/health//", Some("/health/")),
            ("/health", None),
            ("/health/", None),
            ("/", None),
        ] {
            assert_eq!(cleaned(path).as_deref(), clean, "{path}");
        }
    }
}
