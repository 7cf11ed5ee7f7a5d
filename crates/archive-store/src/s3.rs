//! A bucket as a [`Store`]. Each call blocks on a runtime of its own. Not here: the settings (`bucket`).

use std::collections::VecDeque;
use std::io::{self, Read};

use bytes::{Buf as _, Bytes};
use etch_archive::Store;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::multipart::MultipartStore as _;
use object_store::path::Path;
use object_store::{Error, ObjectStore as _, ObjectStoreExt as _, PutMode};
use tokio::runtime::{Builder, Runtime};

use crate::Cancel;
use crate::bucket::Bucket;

/// The least size of a part of an upload, and the most parts: S3 allows 10,000.
const PART_BYTES_MIN: u64 = 8 << 20;
const PARTS_MAX: u64 = 9000;
/// A download fetches this number of ranges at once, each of this size.
const RANGES: u64 = 4;
const RANGE_BYTES: u64 = 4 << 20;
/// The limit of concurrent requests for small objects.
const CONCURRENCY: usize = 32;
const PAGE: usize = 1000;

pub(crate) struct S3 {
    client: AmazonS3,
    prefix: String,
    is_conditional: bool,
    cancel: Cancel,
    runtime: Runtime,
}

impl S3 {
    pub fn new(bucket: &Bucket, cancel: &Cancel) -> Result<Self, String> {
        Ok(Self {
            client: bucket.client()?,
            prefix: bucket.prefix.clone(),
            is_conditional: bucket.is_conditional,
            cancel: cancel.clone(),
            runtime: Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|why| why.to_string())?,
        })
    }

    fn path(&self, name: &str) -> io::Result<Path> {
        Path::parse(format!("{}{name}", self.prefix)).map_err(io::Error::other)
    }

    fn run<T>(&self, work: impl Future<Output = Result<T, Error>>) -> io::Result<T> {
        let done = self.runtime.block_on(self.cancel.unless_canceled(work));
        done.ok_or_else(|| io::Error::other("canceled"))?.map_err(io::Error::other)
    }
}

fn absent_as_none<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}

impl Store for S3 {
    fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        let (path, mode) = (
            self.path(name)?,
            if self.is_conditional { PutMode::Create } else { PutMode::Overwrite },
        );
        self.run(async {
            match self.client.put_opts(&path, content.into(), mode.into()).await {
                Err(Error::AlreadyExists { .. }) => Ok(false),
                written => written.map(|_| true),
            }
        })
    }

    fn get(&self, names: &[String]) -> io::Result<Vec<Option<Bytes>>> {
        let paths: Vec<Path> =
            names.iter().map(|name| self.path(name)).collect::<Result<_, _>>()?;
        let get =
            async |path| absent_as_none(async { self.client.get(path).await?.bytes().await }.await);
        self.run(stream::iter(&paths).map(get).buffered(CONCURRENCY).try_collect())
    }

    fn list(&self, dir: &str, after: &str, limit: usize) -> io::Result<Vec<String>> {
        let (dir, mut names, mut page_token) = (format!("{}{dir}/", self.prefix), Vec::new(), None);
        while names.len() < limit {
            let options = PaginatedListOptions {
                offset: (!after.is_empty() && page_token.is_none())
                    .then(|| format!("{}{after}", self.prefix)),
                max_keys: Some((limit - names.len()).min(PAGE)),
                page_token,
                ..PaginatedListOptions::default()
            };
            let page = self.run(self.client.list_paginated(Some(&dir), options))?;
            let found = page
                .result
                .objects
                .iter()
                .filter_map(|object| object.location.as_ref().strip_prefix(&self.prefix));
            names.extend(found.filter(|name| *name > after).map(str::to_owned));
            page_token = page.page_token;
            if page_token.is_none() {
                break;
            }
        }
        names.sort();
        names.truncate(limit);
        Ok(names)
    }

    fn directories(&self) -> io::Result<Vec<String>> {
        let root = self.path("")?;
        let found = self.run(self.client.list_with_delimiter(Some(&root)))?.common_prefixes;
        Ok(found.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        let paths: Vec<Path> =
            names.iter().map(|name| self.path(name)).collect::<Result<_, _>>()?;
        let deleted = self.client.delete_stream(stream::iter(paths).map(Ok).boxed());
        self.run(deleted.map(absent_as_none).try_for_each(async |_| Ok(())))
    }

    fn upload(&self, name: &str, content: &mut dyn Read, size: u64) -> io::Result<()> {
        let (path, part_bytes) = (self.path(name)?, PART_BYTES_MIN.max(size.div_ceil(PARTS_MAX)));
        let mut read_part = || {
            let mut part = Vec::with_capacity(part_bytes.min(size) as usize);
            content.take(part_bytes).read_to_end(&mut part).map(|_| part)
        };
        if size <= part_bytes {
            return self.run(self.client.put(&path, read_part()?.into())).map(drop);
        }
        let id = self.run(self.client.create_multipart(&path))?;
        let put_part =
            |number| self.run(self.client.put_part(&path, &id, number, read_part()?.into()));
        let parts =
            (0..size.div_ceil(part_bytes) as usize).map(put_part).collect::<io::Result<_>>();
        let completed =
            parts.and_then(|parts| self.run(self.client.complete_multipart(&path, &id, parts)));
        completed.map(drop).inspect_err(|_| drop(self.run(self.client.abort_multipart(&path, &id))))
    }

    fn download(&self, name: &str) -> io::Result<Option<Box<dyn Read + '_>>> {
        let path = self.path(name)?;
        let head = self.run(async { absent_as_none(self.client.head(&path).await) })?;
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

/// A large object, read in ranges: a failure then repeats one range only.
struct Download<'a> {
    store: &'a S3,
    path: Path,
    size: u64,
    /// The end of `ranges` in the object.
    offset: u64,
    ranges: VecDeque<Bytes>,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.ranges.pop_front_if(|range| range.is_empty());
        if self.ranges.is_empty() {
            let end = self.size.min(self.offset + RANGES * RANGE_BYTES);
            let get = |from: u64| {
                self.store.client.get_range(&self.path, from..end.min(from + RANGE_BYTES))
            };
            let ranges = try_join_all((self.offset..end).step_by(RANGE_BYTES as usize).map(get));
            (self.ranges, self.offset) = (self.store.run(ranges)?.into(), end);
        }
        self.ranges.front_mut().map_or(Ok(0), |range| range.reader().read(buffer))
    }
}
