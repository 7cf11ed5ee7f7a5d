//! The static files of the page, embedded in the program.

use bytes::Bytes;
use http::{HeaderMap, Response};

use crate::http::packed;

/// A file of the page.
pub struct File {
    path: &'static str,
    kind: &'static str,
    text: &'static [u8],
}

macro_rules! files {
    ($($path:literal $kind:ident $name:literal)*) => {
        const FILES: &[File] = &[$(File {
            path: $path,
            kind: $kind,
            text: include_bytes!(concat!("../../console/", $name)),
        },)*];
    };
}

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SVG: &str = "image/svg+xml";
const SCRIPT: &str = "text/javascript; charset=utf-8";

files! {
    "/" HTML "index.html"
    "/style.css" CSS "style.css"
    "/icon.svg" SVG "icon.svg"
    "/main.js" SCRIPT "main.js"
    "/api.js" SCRIPT "api.js"
    "/bytes.js" SCRIPT "bytes.js"
    "/chart.js" SCRIPT "chart.js"
    "/cluster.js" SCRIPT "cluster.js"
    "/dom.js" SCRIPT "dom.js"
    "/editor.js" SCRIPT "editor.js"
    "/format.js" SCRIPT "format.js"
    "/guard.js" SCRIPT "guard.js"
    "/health.js" SCRIPT "health.js"
    "/history.js" SCRIPT "history.js"
    "/key.js" SCRIPT "key.js"
    "/keys.js" SCRIPT "keys.js"
    "/largest.js" SCRIPT "largest.js"
    "/leases.js" SCRIPT "leases.js"
    "/links.js" SCRIPT "links.js"
    "/login.js" SCRIPT "login.js"
    "/overview.js" SCRIPT "overview.js"
    "/permissions.js" SCRIPT "permissions.js"
    "/poll.js" SCRIPT "poll.js"
    "/previews.js" SCRIPT "previews.js"
    "/queue.js" SCRIPT "queue.js"
    "/search.js" SCRIPT "search.js"
    "/top.js" SCRIPT "top.js"
    "/users.js" SCRIPT "users.js"
    "/value.js" SCRIPT "value.js"
    "/watch.js" SCRIPT "watch.js"
}

/// The file at this path.
pub fn find(path: &str) -> Option<&'static File> {
    FILES.iter().find(|file| file.path == path)
}

impl File {
    /// The file as a response, compressed if the browser accepts gzip.
    pub fn response(&self, request: &HeaderMap) -> Response<Bytes> {
        packed(self.kind, Bytes::from_static(self.text), request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_page_is_served() {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/console");
        let mut names: Vec<String> = std::fs::read_dir(dir)
            .expect("the folder")
            .map(|entry| entry.expect("an entry").file_name().into_string().expect("text"))
            .collect();
        names.sort();
        let mut served: Vec<&str> = FILES.iter().map(|file| &file.path[1..]).collect();
        served[0] = "index.html";
        served.sort_unstable();
        assert_eq!(names, served);
    }
}
