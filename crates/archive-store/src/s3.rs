//! A [`Store`] backed by an S3 bucket. Calls block on the store's own tokio runtime.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, Read};

use bytes::{Buf as _, Bytes};
use etch_archive::{Listed, Store};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use object_store::aws::{AmazonS3, AmazonS3ConfigKey as Key};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::multipart::MultipartStore as _;
use object_store::path::Path;
use object_store::{Error, ListResult, ObjectStore as _, ObjectStoreExt as _, PutMode};
use tokio::runtime::{Builder, Runtime};

use crate::Cancel;
use crate::bucket::Bucket;
use crate::refusal::Refusal;
use crate::retry::Retry;

/// The minimum size of a part of a multipart upload.
const PART_BYTES_MIN: u64 = 8 << 20;
/// The maximum number of parts of a multipart upload. S3 allows 10,000 parts.
const PARTS_MAX: u64 = 9000;
/// A download fetches this many ranges of `RANGE_BYTES` concurrently.
const RANGES: u64 = 4;
const RANGE_BYTES: u64 = 4 << 20;
/// The limit of concurrent requests for small objects.
const CONCURRENCY: usize = 32;
const PAGE: usize = 1000;

pub(crate) struct S3 {
    /// The bucket settings, including any fallbacks that proved necessary, and the client built
    /// from them.
    current: RefCell<(Bucket, AmazonS3)>,
    retry: Retry,
    prefix: String,
    is_conditional: bool,
    cancel: Cancel,
    runtime: Runtime,
}

impl S3 {
    pub fn new(bucket: &Bucket, cancel: &Cancel, retry: Retry) -> anyhow::Result<Self> {
        Ok(Self {
            current: RefCell::new((bucket.clone(), bucket.client()?)),
            retry,
            prefix: bucket.prefix.clone(),
            is_conditional: bucket.is_conditional,
            cancel: cancel.clone(),
            runtime: Builder::new_current_thread().enable_all().build()?,
        })
    }

    fn path(&self, name: &str) -> io::Result<Path> {
        Path::parse(format!("{}{name}", self.prefix)).map_err(io::Error::other)
    }

    fn run<T>(&self, work: impl Future<Output = Result<T, Error>>) -> io::Result<T> {
        let done = self.runtime.block_on(self.cancel.unless_canceled(Refusal::attach(work)));
        done.ok_or_else(|| io::Error::other("canceled"))?
    }

    fn client(&self) -> AmazonS3 {
        self.current.borrow().1.clone()
    }

    /// Runs one request, with its retries.
    fn send<T, F: Future<Output = Result<T, Error>>>(
        &self,
        request: impl Fn() -> F,
    ) -> io::Result<T> {
        self.run(self.retry.run(request))
    }

    /// Lists the names that begin with `start`, and passes each page to `add`. `add` returns how many
    /// names it has collected in all, and the listing ends when that number reaches `limit`.
    fn list_pages(
        &self,
        start: &str,
        mut options: PaginatedListOptions,
        limit: usize,
        mut add: impl FnMut(ListResult) -> usize,
    ) -> io::Result<()> {
        let prefix = format!("{}{start}", self.prefix);
        let client = self.client();
        let mut count = 0;
        while count < limit {
            options.max_keys = Some((limit - count).min(PAGE));
            let page = self.send(|| client.list_paginated(Some(&prefix), options.clone()))?;
            count = add(page.result);
            // Some stores mark the last page with an empty token.
            let Some(token) = page.page_token.filter(|token| !token.is_empty()) else { break };
            (options.offset, options.page_token) = (None, Some(token));
        }
        Ok(())
    }

    /// Runs `work`. If its error shows that the store needs `fallback`, runs it again with that
    /// setting, and keeps the setting on success.
    fn with_fallback<T>(
        &self,
        fallback: &Fallback,
        work: impl Fn(&AmazonS3) -> io::Result<T>,
    ) -> io::Result<T> {
        let error = match work(&self.client()) {
            Err(error) if (fallback.is_needed)(&error) => error,
            result => return result,
        };
        let bucket = self.current.borrow().0.with(fallback.key, fallback.value).ok_or(error)?;
        let client = bucket.client().map_err(io::Error::other)?;
        work(&client).inspect(|_| drop(self.current.replace((bucket, client))))
    }
}

/// An S3 client setting that only some object stores need. It is switched on when `is_needed`
/// recognizes the error of a request.
struct Fallback {
    key: Key,
    value: &'static str,
    is_needed: fn(&io::Error) -> bool,
}

/// S3 Object Lock requires a checksum with each upload. Checksums are off by default, because not
/// all stores support the header.
const CHECKSUMS: Fallback = Fallback {
    key: Key::Checksum,
    value: "sha256",
    is_needed: |error| {
        Refusal::of(error).is_some_and(|r| r.status == StatusCode::BAD_REQUEST && r.names_checksum)
    },
};

const SINGLE_DELETES: Fallback = Fallback {
    key: Key::DisableBulkDelete,
    value: "true",
    is_needed: |error| {
        Refusal::of(error).is_some_and(|r| matches!(r.status.as_u16(), 400 | 405 | 501))
    },
};

fn absent_as_none<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}

impl Store for S3 {
    fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        let path = self.path(name)?;
        let mode = if self.is_conditional { PutMode::Create } else { PutMode::Overwrite };
        let created = self.with_fallback(&CHECKSUMS, |client| {
            self.send(|| async {
                match client.put_opts(&path, content.clone().into(), mode.clone().into()).await {
                    // A 409 does not prove that the object exists: concurrent puts may all get it,
                    // and it has other causes too. Check with a HEAD request.
                    Err(error) if Refusal::last_status() == Some(StatusCode::CONFLICT) => {
                        client.head(&path).await.map(|_| false).map_err(|_| match error {
                            Error::AlreadyExists { source, .. } => {
                                Error::Generic { store: "S3", source }
                            }
                            error => error,
                        })
                    }
                    Err(Error::AlreadyExists { .. }) => Ok(false),
                    written => written.map(|_| true),
                }
            })
        });
        created.map_err(|error| match Refusal::of(&error).map(|refusal| refusal.status) {
            Some(StatusCode::NOT_IMPLEMENTED) if self.is_conditional => io::Error::other(format!(
                "{error}; if the store has no conditional puts, give the archive to one member only, with \
                 --archive-single-writer"
            )),
            _ => error,
        })
    }

    fn get(&self, names: &[String]) -> io::Result<Vec<Option<Bytes>>> {
        let paths: Vec<Path> =
            names.iter().map(|name| self.path(name)).collect::<Result<_, _>>()?;
        let client = &self.client();
        let get = async |path| {
            absent_as_none(self.retry.run(|| async { client.get(path).await?.bytes().await }).await)
        };
        self.run(stream::iter(&paths).map(get).buffered(CONCURRENCY).try_collect())
    }

    fn list(&self, dir: &str, after: &str, limit: usize) -> io::Result<Vec<Listed>> {
        let mut found = Vec::new();
        let options = PaginatedListOptions {
            offset: (!after.is_empty()).then(|| format!("{}{after}", self.prefix)),
            ..PaginatedListOptions::default()
        };
        self.list_pages(&format!("{dir}/"), options, limit, |page| {
            let objects = page.objects.iter().filter_map(|object| {
                let name = object.location.as_ref().strip_prefix(&self.prefix)?;
                (name > after).then(|| Listed { name: name.into(), size: Some(object.size) })
            });
            found.extend(objects);
            found.len()
        })?;
        found.sort();
        found.truncate(limit);
        Ok(found)
    }

    fn directories(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        let options =
            PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
        // Leave out the objects of other programs. `object_store` refuses a whole page if one name
        // has a doubled slash or a control character.
        self.list_pages("0", options, usize::MAX, |page| {
            names.extend(page.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned));
            names.len()
        })?;
        names.sort();
        Ok(names)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        let paths: Vec<Path> =
            names.iter().map(|name| self.path(name)).collect::<Result<_, _>>()?;
        self.with_fallback(&SINGLE_DELETES, |client| {
            self.send(|| {
                let deleted = client.delete_stream(stream::iter(paths.clone()).map(Ok).boxed());
                deleted.map(absent_as_none).try_for_each(async |_| Ok(()))
            })
        })
    }

    fn upload(&self, name: &str, content: &mut dyn Read, size: u64) -> io::Result<()> {
        let path = self.path(name)?;
        let part_bytes = PART_BYTES_MIN.max(size.div_ceil(PARTS_MAX));
        let mut read_part = || {
            let mut part = Vec::with_capacity(part_bytes.min(size) as usize);
            content.take(part_bytes).read_to_end(&mut part).map(|_| Bytes::from(part))
        };
        let first = read_part()?;
        if size <= part_bytes {
            let put = |client: &AmazonS3| self.send(|| client.put(&path, first.clone().into()));
            return self.with_fallback(&CHECKSUMS, put).map(drop);
        }
        let abort = |id: &String| drop(self.run(self.client().abort_multipart(&path, id)));
        // Checksums must be enabled when the upload is created, but the store complains only when a
        // part is sent. The fallback therefore covers both requests.
        let (id, part) = self.with_fallback(&CHECKSUMS, |client| {
            let id = self.run(client.create_multipart(&path))?;
            let part = self.run(client.put_part(&path, &id, 0, first.clone().into()));
            part.inspect_err(|_| abort(&id)).map(|part| (id, part))
        })?;
        drop(first);
        let client = self.client();
        let put_part = |number| self.run(client.put_part(&path, &id, number, read_part()?.into()));
        let others = (1..size.div_ceil(part_bytes) as usize).map(put_part);
        let parts = std::iter::once(Ok(part)).chain(others).collect::<io::Result<_>>();
        let completed =
            parts.and_then(|parts| self.run(client.complete_multipart(&path, &id, parts)));
        completed.map(drop).inspect_err(|_| abort(&id))
    }

    fn download(&self, name: &str) -> io::Result<Option<Box<dyn Read + '_>>> {
        let path = self.path(name)?;
        let client = self.client();
        let head = self.send(|| async { absent_as_none(client.head(&path).await) })?;
        Ok(head.map(|head| {
            Box::new(Download {
                store: self,
                path,
                size: head.size,
                offset: 0,
                ranges: VecDeque::new(),
            }) as _
        }))
    }
}

/// A reader that downloads a large object in ranges, so that a failure retries only one range.
struct Download<'a> {
    store: &'a S3,
    path: Path,
    size: u64,
    /// The offset in the object at which the buffered `ranges` end.
    offset: u64,
    ranges: VecDeque<Bytes>,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.ranges.pop_front_if(|range| range.is_empty());
        if self.ranges.is_empty() {
            let end = self.size.min(self.offset + RANGES * RANGE_BYTES);
            let client = &self.store.client();
            let path = &self.path;
            let get = |from: u64| {
                self.store
                    .retry
                    .run(move || client.get_range(path, from..end.min(from + RANGE_BYTES)))
            };
            let ranges = try_join_all((self.offset..end).step_by(RANGE_BYTES as usize).map(get));
            self.ranges = self.store.run(ranges)?.into();
            self.offset = end;
        }
        self.ranges.front_mut().map_or(Ok(0), |range| range.reader().read(buffer))
    }
}
