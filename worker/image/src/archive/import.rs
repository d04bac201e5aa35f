//! Imports the tar of a root file system as an image with one layer.

use std::io::Read;

use jiff::Timestamp;

use crate::change;
use crate::codec::{Metered, decompress};
use crate::config::{ConfigFile, History, ImageConfig, RootFs};
use crate::error::{Error, Result};
use crate::limits::{LimitedCount, Limits};
use crate::load::{Candidate, stage_base_layer, stage_document};
use crate::manifest::Platform;
use crate::reference::Reference;
use crate::store::{Loaded, Store};

impl Store {
    /// Creates an image from the tar of a root file system. The tar can be compressed with gzip or zstd.
    ///
    /// - `reference`: its name; the default tag is `latest`.
    /// - `changes`: Dockerfile instructions for its config, such as `CMD ["/x"]`.
    /// - `comment`: a comment in its history.
    ///
    /// If it fails, the store is not changed.
    pub fn import(
        &self,
        rootfs_tar: impl Read,
        reference: Option<&str>,
        (changes, comment): (&[String], Option<&str>),
        platform: &Platform,
        limits: &Limits,
    ) -> Result<Loaded> {
        let reference = reference.map(Reference::parse).transpose()?;
        if let Some(pinned) = reference.as_ref().filter(|reference| reference.digest().is_some()) {
            return Err(Error::Invalid(format!("{pinned} has a digest; name the new image without one")));
        }
        let mut config = ImageConfig::default();
        for change in changes {
            change::apply(&mut config, change)?;
        }
        let mut staging = self.stage()?;
        let mut budget = LimitedCount::new("bytes of the archive", limits.archive_bytes);
        let stream = decompress(rootfs_tar).map_err(Error::reading)?;
        let (layer, dir) = stage_base_layer(Metered { inner: stream, budget: &mut budget }, &mut staging, limits)?;
        let unpacked = [(layer.digest.clone(), dir)].into();
        let created = Some(Timestamp::now());
        let comment = comment.unwrap_or("Imported from -").to_owned();
        let file = ConfigFile {
            created,
            architecture: platform.architecture.clone(),
            variant: platform.variant.clone(),
            os: platform.os.clone(),
            config,
            rootfs: RootFs { diff_ids: vec![layer.digest.clone()], ..RootFs::default() },
            history: vec![History { created, comment, ..History::default() }],
            ..ConfigFile::default()
        };
        let config = stage_document(&mut staging, &file)?;
        let candidate = Candidate::of_blobs(config, vec![layer], reference.into_iter().collect(), &mut staging)?;
        let loaded = self.install(vec![candidate], &mut staging, limits, unpacked, None)?;
        loaded.into_iter().next().ok_or_else(|| Error::Invalid("the import created no image".to_owned()))
    }
}
