//! A read-only view of a bucket, whose objects are temporary files or stored objects under other names.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::SystemTime;

use super::cache::Cache;
use crate::failure::Failure;

pub struct Overlay {
    cache: Cache,
    objects: BTreeMap<String, (OverlayObject, SystemTime)>,
}

pub enum OverlayObject {
    /// The bucket's object with this name.
    Stored(String),
    /// A temporary file.
    File(PathBuf),
    /// Reading it fails, because the object at `url` is corrupt.
    Corrupt { url: String, why: String },
}

impl Overlay {
    pub fn new() -> Result<Overlay, Failure> {
        Ok(Overlay { cache: Cache::create()?, objects: BTreeMap::new() })
    }

    /// Writes a temporary file, for the next call of [`Overlay::insert`].
    pub fn write(&self, content: &[u8]) -> Result<OverlayObject, Failure> {
        let path = self.cache.path().join(self.objects.len().to_string());
        fs::write(&path, content).map_err(Failure::file(&path))?;
        Ok(OverlayObject::File(path))
    }

    pub fn insert(&mut self, name: String, object: OverlayObject, written: SystemTime) {
        self.objects.insert(name, (object, written));
    }

    pub(super) fn list(&self) -> Vec<(String, SystemTime)> {
        self.objects.iter().map(|(name, (_, written))| (name.clone(), *written)).collect()
    }

    pub(super) fn get(&self, name: &str) -> Option<&OverlayObject> {
        self.objects.get(name).map(|(object, _)| object)
    }
}
