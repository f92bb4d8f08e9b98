//! Object storage: an S3 bucket, or a directory behind the same interface. The commands map their files,
//! so the objects of a bucket pass through temporary files.
//!
//! - this module: `s3://` URLs and paths, and transfers between files and objects
//! - `cache`: temporary files
//! - `encryption`: the age format
//! - `overlay`: other objects in place of the stored ones
//! - `transport`: the HTTP client, with its timeouts and retries
//! - `variables`: the credentials, the endpoint and all else that the `AWS_*` variables say

mod cache;
mod encryption;
mod overlay;
mod transport;
mod variables;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use futures_util::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::{
    Error, GetOptions, GetResultPayload, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMode,
};
use rustix::fs::Mode;
use sha2::{Digest as _, Sha256};

use crate::failure::Failure;
use crate::file::{self, BackupFile};
use crate::print::Outcome;
use crate::progress::Progress;
pub use cache::{Cache, LockedDirectory, temporary_directory, temporary_file};
use encryption::{Key, Parts};
pub use overlay::{Overlay, OverlayObject};
use transport::TIMEOUTS_MAX;
use variables::Variables;

/// The size of one request of a large transfer. S3 requires at least 5 MiB.
pub const PART_BYTES: u64 = 8 << 20;

/// S3 allows 10,000 parts, and encryption adds a few. Above 70 GiB, the parts therefore grow.
const PARTS_MAX: u64 = 9_000;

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
        let prefix = ObjectPath::parse(prefix).map_err(|error| invalid(error.into()))?;
        let key = self.key_file.as_deref().map(Key::read).transpose()?;
        let builder = Variables::of_process().into_builder()?.with_bucket_name(name);
        let endpoint = variables::endpoint(&builder).unwrap_or_default();
        let hash = Sha256::digest(format!("{}/{name}/{prefix}", endpoint.trim_end_matches('/')));
        Ok(Some(Bucket {
            prefix,
            key,
            store: Box::new(builder.build().map_err(invalid)?),
            url: url.trim_end_matches('/').to_owned(),
            id: Some(u64::from_be_bytes(*hash.first_chunk().expect("32 bytes"))),
            directory: None,
            overlay: None,
        }))
    }

    /// Opens the archive at a URL or in a directory.
    pub fn archive(&self, argument: &Path) -> Result<Bucket, Failure> {
        if let Some(bucket) = self.bucket(argument)? {
            return Ok(bucket);
        }
        let failed = Failure::file(argument);
        fs::read_dir(argument).map_err(&failed)?;
        let store = LocalFileSystem::new_with_prefix(argument).map_err(|it| failed(it.into()))?;
        Ok(Bucket {
            store: Box::new(store.with_fsync(true).with_automatic_cleanup(true)),
            prefix: ObjectPath::default(),
            key: None,
            url: argument.to_string_lossy().trim_end_matches('/').to_owned(),
            id: None,
            directory: Some(argument.to_owned()),
            overlay: None,
        })
    }

    /// Like [`BucketFlags::archive`], but creates a missing directory.
    pub fn create_archive(&self, argument: &Path) -> Result<Bucket, Failure> {
        if self.bucket(argument)?.is_none() {
            // The files have every secret, and `LocalFileSystem` cannot set their mode.
            rustix::process::umask(Mode::RWXG | Mode::RWXO);
            fs::create_dir_all(argument).map_err(Failure::file(argument))?;
            file::sync_parent(argument)?;
        }
        self.archive(argument)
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

    /// Opens the backup at a path or URL.
    pub async fn open_backup(&self, argument: &Path) -> Result<BackupFile, Failure> {
        let Some((bucket, name)) = self.object(argument)? else {
            return BackupFile::open(argument);
        };
        let fetched =
            bucket.fetch(&name).await?.ok_or(io::Error::new(ErrorKind::NotFound, "not found"));
        let mapped = fetched.and_then(|it| file::map(&it)).map_err(Failure::file(argument))?;
        BackupFile::of(argument.to_owned(), mapped)
    }
}

/// The objects under a prefix or in a directory. Their names are relative to it. An object appears
/// only once it is complete and durable.
///
/// Errors of S3 are [`Failure::Bucket`], after several retries, and may be retried further.
/// Those of a directory are [`Failure::File`], because the state of its disk is then unknown.
pub struct Bucket {
    store: Box<dyn ObjectStore>,
    prefix: ObjectPath,
    key: Option<Key>,
    /// Without a trailing slash.
    pub url: String,
    /// A hash of the store's endpoint and the URL. `None` for a directory.
    pub id: Option<u64>,
    directory: Option<PathBuf>,
    /// If set, `list` and `fetch` show these objects instead.
    pub overlay: Option<Overlay>,
}

impl Bucket {
    /// The objects at the top and in the subdirectories that `is_wanted` accepts, each with the time of
    /// its upload. Others may be large or unreadable, such as `lost+found`.
    pub async fn list(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<(String, SystemTime)>, Failure> {
        if let Some(overlay) = &self.overlay {
            return Ok(overlay.list());
        }
        let top = self.store.list_with_delimiter(Some(&self.prefix)).await;
        let mut top = top.map_err(self.failure(""))?;
        for directory in &top.common_prefixes {
            if directory.filename().is_some_and(&is_wanted) {
                let listed = self.store.list(Some(directory)).try_collect::<Vec<_>>().await;
                top.objects.extend(listed.map_err(self.failure(""))?);
            }
        }
        let entry = |object: &ObjectMeta| {
            let name: ObjectPath = object.location.prefix_match(&self.prefix)?.collect();
            Some((name.into(), object.last_modified.into()))
        };
        Ok(top.objects.iter().filter_map(entry).collect())
    }

    pub async fn has(&self, name: &str) -> Result<bool, Failure> {
        match self.store.head(&self.location(name)).await {
            Ok(_) => Ok(true),
            Err(Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failure(name)(error)),
        }
    }

    /// Creates an object in one request, unless it exists. Returns whether it did not. A retry after a
    /// lost response also finds that it exists, so only its content tells who has created it.
    pub async fn create(&self, name: &str, content: &[u8]) -> Result<bool, Failure> {
        let content = Parts::new(content, self.key.as_ref())?.next(u64::MAX)?;
        let location = self.location(name);
        match self.store.put_opts(&location, content.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failure(name)(error)),
        }
    }

    /// Fails unless an upload could begin now.
    pub async fn check_access(&self, name: &str) -> Outcome {
        let upload = self.store.put_multipart(&self.location(name)).await;
        // Aborting needs another permission, and an upload without parts takes no space.
        let _ = upload.map_err(self.failure(name))?.abort().await;
        Ok(())
    }

    /// Uploads a file of any size, and replaces an object of that name.
    pub async fn upload(&self, name: &str, file: &File) -> Outcome {
        match self.upload_once(name, file).await {
            // The store has forgotten the upload, or has completed it and the response was lost.
            Err(Failure::Bucket { source, .. }) if matches!(*source, Error::NotFound { .. }) => {
                self.upload_once(name, file).await
            }
            outcome => outcome,
        }
    }

    async fn upload_once(&self, name: &str, file: &File) -> Outcome {
        let upload = self.store.put_multipart(&self.location(name)).await;
        let mut upload = upload.map_err(self.failure(name))?;
        let outcome = self.upload_parts(name, file, upload.as_mut()).await;
        if outcome.is_err() {
            // Best effort: the original error is the one to report.
            let _ = upload.abort().await;
        }
        outcome
    }

    async fn upload_parts(
        &self,
        name: &str,
        mut file: &File,
        upload: &mut dyn MultipartUpload,
    ) -> Outcome {
        io::Seek::rewind(&mut file)?;
        let total_bytes = file.metadata()?.len();
        let part_bytes = PART_BYTES.max(total_bytes / PARTS_MAX);
        let mut parts = Parts::new(file, self.key.as_ref())?;
        let mut progress = Progress::new(format!("Uploading {}", self.url_of(name)));
        let mut done_bytes = 0;
        loop {
            let part = parts.next(part_bytes)?;
            if part.is_empty() {
                return upload.complete().await.map(drop).map_err(self.failure(name));
            }
            done_bytes += part.len() as u64;
            upload.put_part(part.into()).await.map_err(self.failure(name))?;
            progress.bytes(done_bytes, total_bytes);
        }
    }

    /// Removes what killed processes have left of objects that end in `suffix`. A bucket has its own rule
    /// for that, but `LocalFileSystem` neither lists nor deletes its `NAME#N` files.
    pub fn remove_incomplete(&self, subdirectory: &str, suffix: &str) {
        let Some(directory) = &self.directory else { return };
        for entry in fs::read_dir(directory.join(subdirectory)).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().contains(&format!("{suffix}#")) {
                // Best effort: such a file only takes space.
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// Returns a file with the content of an object of any size, or `None` if there is no such object.
    /// Fails if the object is replaced meanwhile, or does not match the key.
    pub async fn fetch<'a>(&'a self, mut name: &'a str) -> Result<Option<File>, Failure> {
        match self.overlay.as_ref().map(|overlay| overlay.get(name)) {
            None => {}
            Some(Some(OverlayObject::Stored(stored))) => name = stored,
            Some(Some(OverlayObject::File(path))) => {
                return File::open(path).map(Some).map_err(Failure::file(path));
            }
            Some(Some(OverlayObject::Corrupt { url, why })) => {
                return Err(Failure::corrupt(url, why));
            }
            Some(None) => return Ok(None),
        }
        let url = self.url_of(name);
        let Some(file) = self.download(name, &url).await? else { return Ok(None) };
        encryption::unwrap(file, self.key.as_ref(), &url).map(Some)
    }

    /// Resumes a response that is interrupted, for as long as that makes progress.
    async fn download(&self, name: &str, url: &str) -> Result<Option<File>, Failure> {
        let location = self.location(name);
        let mut progress = Progress::new(format!("Downloading {url}"));
        let mut copy = None;
        let mut options = GetOptions::default();
        let mut done_bytes = 0;
        let mut failures = 0;
        loop {
            if self.directory.is_none() {
                options.range = Some((done_bytes..done_bytes + PART_BYTES).into());
            }
            let response = match self.store.get_opts(&location, options.clone()).await {
                Ok(response) => response,
                Err(Error::NotFound { .. }) => return Ok(None),
                Err(error) if error.to_string().contains("416 Range") => {
                    return Err(Failure::corrupt(url, "it is empty"));
                }
                Err(error) => return Err(self.failure(name)(error)),
            };
            let mut chunks = match response.payload {
                GetResultPayload::File(file, _) => return Ok(Some(file)),
                GetResultPayload::Stream(chunks) => chunks,
            };
            let mut file = copy.map_or_else(temporary_file, Ok)?;
            let interruption = loop {
                let chunk = match chunks.try_next().await {
                    Ok(Some(chunk)) => chunk,
                    Ok(None) if done_bytes == response.range.end => break None,
                    Ok(None) => break Some(self.retry_later(name, "the response is incomplete")),
                    Err(error) => break Some(self.failure(name)(error)),
                };
                file.write_all(&chunk).map_err(Failure::file(&temporary_directory()))?;
                done_bytes += chunk.len() as u64;
                failures = 0;
            };
            if let Some(failure) = interruption {
                failures += 1;
                if failures >= TIMEOUTS_MAX || done_bytes > response.range.end {
                    return Err(failure);
                }
                tokio::time::sleep(Duration::from_secs((failures - 1).into())).await;
            }
            progress.bytes(done_bytes, response.meta.size);
            if done_bytes == response.meta.size {
                return Ok(Some(file));
            }
            copy = Some(file);
            options.if_match = response.meta.e_tag;
        }
    }

    /// Deletes objects durably, in any order, and up to a thousand with one request.
    pub async fn delete(&self, names: &[String]) -> Outcome {
        let locations: Vec<_> = names.iter().map(|name| Ok(self.location(name))).collect();
        let deleted = self.store.delete_stream(Box::pin(futures_util::stream::iter(locations)));
        deleted.try_for_each(async |_| Ok(())).await.map_err(self.failure(""))?;
        let Some(directory) = &self.directory else { return Ok(()) };
        // `LocalFileSystem` syncs no deletion, and removes a subdirectory once it is empty.
        let paths = names.iter().map(|name| directory.join(name));
        let parents: BTreeSet<_> = paths.filter_map(|it| Some(it.parent()?.to_owned())).collect();
        for parent in parents.iter().filter(|parent| parent.exists()) {
            File::open(parent).and_then(|it| it.sync_all()).map_err(Failure::file(parent))?;
        }
        Ok(())
    }

    pub fn url_of(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }

    /// The failure for responses that contradict each other.
    pub fn retry_later(&self, name: &str, why: &str) -> Failure {
        let source = Box::new(Error::Generic { store: "S3", source: why.into() });
        Failure::Bucket { url: self.url_of(name), source }
    }

    fn location(&self, name: &str) -> ObjectPath {
        // Joining would escape characters that are valid in a name.
        ObjectPath::parse(format!("{}/{name}", self.prefix)).expect("both parts were parsed before")
    }

    fn failure(&self, name: &str) -> impl FnOnce(Error) -> Failure {
        move |source| match &self.directory {
            Some(directory) => Failure::file(&directory.join(name))(source.into()),
            None => Failure::Bucket { url: self.url_of(name), source: Box::new(source) },
        }
    }
}
