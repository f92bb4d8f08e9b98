//! Object storage. The commands map their files, so objects pass through a temporary directory.
//!
//! - this module: `s3://` URLs, and transfers between files and objects
//! - `cache`: that directory
//! - `encryption`: the age format
//!
//! Credentials, the region and the endpoint come from the `AWS_*` variables.

mod cache;
mod encryption;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path as ObjectPath;
use object_store::{
    ClientConfigKey, Error, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt as _, PutMode,
    RetryConfig,
};
use tokio::time::timeout;

use crate::failure::Failure;
use crate::print::Outcome;
use crate::progress::Progress;
pub use cache::Cache;
use encryption::{Key, Parts};

/// The size of one request of a large transfer. S3 requires at least 5 MiB.
pub const PART_BYTES: u64 = 8 << 20;

/// S3 allows 10,000 parts, and encryption adds a few. Above 70 GiB, the parts therefore grow.
const PARTS_MAX: u64 = 9_000;

/// For one request, unless `AWS_TIMEOUT` is set. A part takes this long at 70 kB/s.
const TIMEOUT: &str = "120s";

/// The flags of the commands that accept an `s3://` URL.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketFlags {
    /// Encrypt and decrypt the objects at an s3:// URL with this key, as `age-keygen` writes it.
    #[arg(long, value_name = "FILE", global = true)]
    key_file: Option<PathBuf>,
}

impl BucketFlags {
    /// Returns `None` if `argument` is a local path. Fails for any other kind of URL, which would
    /// otherwise become a directory on this machine.
    pub fn bucket(&self, argument: &Path) -> Result<Option<Bucket>, Failure> {
        let url = argument.to_string_lossy();
        let mistyped = url.starts_with("s3:").then_some(("s3", ""));
        let Some((scheme, rest)) = url.split_once("://").or(mistyped) else {
            if self.key_file.is_some() {
                return Err(Failure::bad_args("--key-file requires an s3:// URL"));
            }
            return Ok(None);
        };
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_valid = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        if scheme != "s3" || name.is_empty() || !name.chars().all(is_valid) {
            return Err(Failure::bad_args(format!("{url}: expected a path or s3://BUCKET/NAME")));
        }
        let invalid = |error: Error| Failure::bad_args(format!("{url}: {error}"));
        Ok(Some(Bucket {
            prefix: ObjectPath::parse(prefix).map_err(|error| invalid(error.into()))?,
            key: self.key_file.as_deref().map(Key::read).transpose()?,
            store: Box::new(s3()?.with_bucket_name(name).build().map_err(invalid)?),
            url: url.trim_end_matches('/').to_owned(),
        }))
    }

    /// Like [`BucketFlags::bucket`], for the URL of one object. Also returns its name.
    pub fn object(&self, argument: &Path) -> Result<Option<(Bucket, String)>, Failure> {
        let Some(mut bucket) = self.bucket(argument)? else { return Ok(None) };
        let name = bucket.prefix.filename().unwrap_or_default().to_owned();
        if name.is_empty() || argument.as_os_str().as_encoded_bytes().ends_with(b"/") {
            return Err(Failure::bad_args(format!("{}: the object has no name", bucket.url)));
        }
        bucket.prefix = bucket.prefix.parent().unwrap_or_default();
        bucket.url.truncate(bucket.url.len() - name.len() - 1);
        Ok(Some((bucket, name)))
    }

    /// Returns `argument` itself, or a copy of that object, which exists as long as the cache.
    pub async fn local_file(&self, argument: &Path) -> Result<(PathBuf, Option<Cache>), Failure> {
        let Some((bucket, name)) = self.object(argument)? else {
            return Ok((argument.to_owned(), None));
        };
        let cache = Cache::create()?;
        let path = cache.path().join(name);
        bucket.download(&path).await?;
        Ok((path, Some(cache)))
    }
}

fn s3() -> Result<AmazonS3Builder, Failure> {
    let retry_timeout = Duration::from_secs(40);
    let mut retry = RetryConfig { max_retries: 6, retry_timeout, ..RetryConfig::default() };
    retry.backoff.max_backoff = Duration::from_millis(500);
    let timeout = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
    let mut builder = AmazonS3Builder::new().with_retry(retry).with_config(timeout, TIMEOUT);
    // Unlike `from_env`, this copes with empty variables, and with the newline of a secret's file.
    for (name, value) in std::env::vars_os() {
        let value = value.to_string_lossy();
        if let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_"))
            && let Ok(key) = name.to_ascii_lowercase().parse()
            && !value.trim().is_empty()
        {
            builder = builder.with_config(key, value.trim());
        }
    }
    let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let Some(endpoint) = keys.iter().find_map(|key| builder.get_config_value(key)) else {
        return Ok(builder);
    };
    if endpoint.starts_with("http://") {
        // AWS's own tools need no further permission for that, and no CA certificates.
        let without_roots = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
        builder = builder.with_allow_http(true).with_config(without_roots, "true");
    } else if !endpoint.starts_with("https://") {
        let text = format!("the S3 endpoint {endpoint:?} must begin with https:// or http://");
        return Err(Failure::bad_args(text));
    }
    Ok(builder)
}

/// The objects directly under a prefix. Methods take the path of a local file, and the object has
/// that file's name. Errors of the store are [`Failure::Bucket`], after a few seconds of retries.
pub struct Bucket {
    store: Box<dyn ObjectStore>,
    prefix: ObjectPath,
    key: Option<Key>,
    /// Without a trailing slash.
    pub url: String,
}

impl Bucket {
    /// The names that sort after `after`, each with the time of its upload.
    pub async fn list(&self, after: &str) -> Result<Vec<(String, SystemTime)>, Failure> {
        self.list_within(after, Duration::MAX).await
    }

    /// Like [`Bucket::list`], but fails if one page of names takes longer than `page_timeout`.
    pub async fn list_within(
        &self,
        after: &str,
        page_timeout: Duration,
    ) -> Result<Vec<(String, SystemTime)>, Failure> {
        let after = Path::new(after);
        let prefix = Path::new("");
        let mut objects = self.store.list_with_offset(Some(&self.prefix), &self.location(after));
        let mut listed = Vec::new();
        loop {
            let Ok(next) = timeout(page_timeout, objects.try_next()).await else {
                return Err(self.timed_out(prefix));
            };
            let Some(object) = next.map_err(self.failure(prefix))? else { return Ok(listed) };
            let name = object.location.filename().unwrap_or_default();
            if object.location == self.location(Path::new(name)) {
                listed.push((name.to_owned(), object.last_modified.into()));
            }
        }
    }

    pub async fn has(&self, path: &Path) -> Result<bool, Failure> {
        match self.store.head(&self.location(path)).await {
            Ok(_) => Ok(true),
            Err(Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failure(path)(error)),
        }
    }

    /// Uploads a file in one request, unless its object exists. Returns whether it did not. A retry
    /// after a lost response also finds that it exists.
    pub async fn create(&self, path: &Path) -> Result<bool, Failure> {
        let content = Parts::open(path, self.key.as_ref()).and_then(|mut it| it.next(u64::MAX));
        let content = content.map_err(Failure::file(path))?;
        let location = self.location(path);
        match self.store.put_opts(&location, content.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failure(path)(error)),
        }
    }

    /// Fails unless an upload could begin now.
    pub async fn check_access(&self, path: &Path) -> Outcome {
        let upload = self.store.put_multipart(&self.location(path)).await;
        // Aborting needs another permission, and an upload without parts takes no space.
        let _ = upload.map_err(self.failure(path))?.abort().await;
        Ok(())
    }

    /// Uploads a file of any size. Its object appears, or is replaced, only once it is complete.
    pub async fn upload(&self, path: &Path) -> Outcome {
        let upload = self.store.put_multipart(&self.location(path)).await;
        let mut upload = upload.map_err(self.failure(path))?;
        let outcome = self.upload_parts(path, upload.as_mut()).await;
        if outcome.is_err() {
            // Best effort: the original error is the one to report.
            let _ = upload.abort().await;
        }
        outcome
    }

    async fn upload_parts(&self, path: &Path, upload: &mut dyn MultipartUpload) -> Outcome {
        let total_bytes = fs::metadata(path).map_err(Failure::file(path))?.len();
        let part_bytes = PART_BYTES.max(total_bytes / PARTS_MAX);
        let mut parts = Parts::open(path, self.key.as_ref()).map_err(Failure::file(path))?;
        let mut progress = Progress::new(format!("Uploading {}", self.url_of(path)));
        let mut done_bytes = 0;
        loop {
            let part = parts.next(part_bytes).map_err(Failure::file(path))?;
            if part.is_empty() {
                return upload.complete().await.map(drop).map_err(self.failure(path));
            }
            done_bytes += part.len() as u64;
            upload.put_part(part.into()).await.map_err(self.failure(path))?;
            progress.bytes(done_bytes, total_bytes);
        }
    }

    /// Downloads an object of any size. The file gets the time of the upload. Fails if the object
    /// is replaced meanwhile, or does not match the key.
    pub async fn download(&self, path: &Path) -> Outcome {
        let raw = path.with_added_extension("raw");
        let mut file = File::create(&raw).map_err(Failure::file(&raw))?;
        let mut progress = Progress::new(format!("Downloading {}", self.url_of(path)));
        let mut done_bytes = 0;
        let mut if_match = None;
        let uploaded = loop {
            let range = Some((done_bytes..done_bytes + PART_BYTES).into());
            let options = GetOptions { range, if_match, ..GetOptions::default() };
            let response = self.store.get_opts(&self.location(path), options).await;
            if response.as_ref().is_err_and(|error| error.to_string().contains("416 Range")) {
                let why = "it is empty".to_owned();
                return Err(Failure::Corrupt { path: self.url_of(path).into(), why });
            }
            let response = response.map_err(self.failure(path))?;
            let object = response.meta.clone();
            done_bytes = response.range.end;
            let mut chunks = response.into_stream();
            while let Some(chunk) = chunks.try_next().await.map_err(self.failure(path))? {
                file.write_all(&chunk).map_err(Failure::file(&raw))?;
            }
            progress.bytes(done_bytes, object.size);
            if done_bytes >= object.size {
                break object.last_modified;
            }
            if_match = object.e_tag;
        };
        encryption::unwrap(&raw, path, self.key.as_ref(), &self.url_of(path))?;
        let dated = File::open(path).and_then(|file| file.set_modified(uploaded.into()));
        dated.map_err(Failure::file(path))
    }

    /// Deletes the objects that exist, up to a thousand with one request.
    pub async fn delete(&self, paths: &[PathBuf]) -> Outcome {
        let locations: Vec<_> = paths.iter().map(|path| Ok(self.location(path))).collect();
        let deleted = self.store.delete_stream(Box::pin(futures_util::stream::iter(locations)));
        deleted.try_for_each(async |_| Ok(())).await.map_err(self.failure(Path::new("")))
    }

    pub fn timed_out(&self, path: &Path) -> Failure {
        self.failure(path)(Error::Generic { store: "S3", source: "the request timed out".into() })
    }

    fn location(&self, path: &Path) -> ObjectPath {
        let name = path.file_name().unwrap_or_default().display();
        // Joining would escape characters that are valid in a name.
        ObjectPath::parse(format!("{}/{name}", self.prefix)).expect("both parts were parsed before")
    }

    fn url_of(&self, path: &Path) -> String {
        format!("{}/{}", self.url, path.file_name().unwrap_or_default().display())
    }

    fn failure(&self, path: &Path) -> impl FnOnce(Error) -> Failure {
        move |source| Failure::Bucket { url: self.url_of(path), source: Box::new(source) }
    }
}
