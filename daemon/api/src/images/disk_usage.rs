//! Disk usage of images, and the space that their removal frees. A shared layer counts once. Pure.

use std::collections::{BTreeMap, BTreeSet};

use skep_image::{Layer, Removed};

/// The layers of each image by image id.
pub(crate) type Layers = BTreeMap<String, Vec<Layer>>;

/// Disk usage of images in bytes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ImageSizes {
    /// Size of all layers.
    pub(crate) total: u64,
    /// Size of the layers that only unused images need.
    pub(crate) reclaimable: u64,
    /// By image id: size of the layers that other images share.
    pub(crate) shared: BTreeMap<String, u64>,
}

/// Computes the disk usage. `used`: whether a container or the swarm uses the image with this id.
pub(crate) fn images(images: &Layers, used: impl Fn(&str) -> bool) -> ImageSizes {
    let mut holders: BTreeMap<&str, usize> = BTreeMap::new();
    for layer in images.values().flatten() {
        *holders.entry(&layer.chain_id).or_default() += 1;
    }
    let is_shared = |layer: &&Layer| holders.get(layer.chain_id.as_str()).is_some_and(|count| *count > 1);
    let shared = |layers: &[Layer]| layers.iter().filter(is_shared).map(|layer| layer.size).sum();
    let in_use = images.iter().filter(|(id, _)| used(id)).flat_map(|(_, layers)| layers);
    let total = total_size(images.values().flatten());
    ImageSizes {
        total,
        reclaimable: total - total_size(in_use),
        shared: images.iter().map(|(id, layers)| (id.clone(), shared(layers))).collect(),
    }
}

/// The size of the deleted layers. `before`: all layers before the removal.
pub(crate) fn reclaimed<'a>(before: &Layers, removed: impl IntoIterator<Item = &'a Removed>) -> u64 {
    let deleted = |removed: &'a Removed| match removed {
        Removed::Deleted(id) => Some(id.as_str()),
        Removed::Untagged(_) => None,
    };
    let deleted: BTreeSet<&str> = removed.into_iter().filter_map(deleted).collect();
    total_size(before.values().flatten().filter(|layer| deleted.contains(layer.chain_id.as_str())))
}

/// The total size of layers, without duplicates.
fn total_size<'a>(layers: impl Iterator<Item = &'a Layer>) -> u64 {
    let sizes: BTreeMap<&str, u64> = layers.map(|layer| (layer.chain_id.as_str(), layer.size)).collect();
    sizes.values().sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two images with a common base layer, and one without shared layers.
    fn layers() -> Layers {
        let image = |id: &str, layers: &[(&str, u64)]| {
            let layer = |(chain_id, size): &(&str, u64)| Layer { chain_id: (*chain_id).to_owned(), size: *size };
            (id.to_owned(), layers.iter().map(layer).collect())
        };
        Layers::from([
            image("a", &[("base", 100), ("top-a", 10)]),
            image("b", &[("base", 100), ("top-b", 20)]),
            image("c", &[("own", 7)]),
        ])
    }

    #[test]
    fn a_shared_layer_counts_once_and_is_in_use_with_any_of_its_images() {
        for (used, reclaimable) in [("", 137), ("a", 27), ("ab", 7), ("c", 130), ("abc", 0)] {
            let usage = images(&layers(), |id| used.contains(id));
            assert_eq!((usage.total, usage.reclaimable), (137, reclaimable), "{used:?}");
            assert_eq!(usage.shared, [("a", 100), ("b", 100), ("c", 0)].map(|(id, size)| (id.to_owned(), size)).into());
        }
        assert_eq!(images(&Layers::new(), |_| true), ImageSizes::default());
    }

    #[test]
    fn a_removal_frees_the_deleted_layers() {
        let deleted =
            |ids: &[&str]| -> Vec<Removed> { ids.iter().map(|id| Removed::Deleted((*id).to_owned())).collect() };
        for (removed, size) in [
            (deleted(&["a", "top-a"]), 10),
            (deleted(&["a", "top-a", "b", "top-b", "base"]), 130),
            (vec![Removed::Untagged("base".to_owned())], 0),
            (deleted(&["unknown"]), 0),
        ] {
            assert_eq!(reclaimed(&layers(), &removed), size, "{removed:?}");
        }
    }
}
