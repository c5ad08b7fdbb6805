//! Decides which blocks to load. The clusters began as physical copies, so older rows have the same block numbers, and
//! newer ones are near the end of both relations.

use std::collections::BTreeMap;

use pgleap_proto::traffic::{HotPages, HotRelation};

/// The most blocks in one statement, which holds a lock.
pub(super) const BATCH_BLOCKS: usize = 512;

/// The bits of each extent.
type Extents = BTreeMap<u32, u64>;

/// Ranges of blocks.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub firsts: Vec<i64>,
    pub lasts: Vec<i64>,
    pub blocks: usize,
}

/// The first extents that fit into this many buffers, by relation.
pub(super) fn hottest(pages: &HotPages, mut buffers: u64) -> Vec<(&HotRelation, Extents)> {
    let mut all = Vec::from_iter(pages.relations.iter().map(|relation| (relation, Extents::new())));
    for ((relation, extent), bits) in pages.relation.iter().zip(&pages.extent).zip(&pages.blocks) {
        let Some((left, (_, extents))) =
            buffers.checked_sub(bits.count_ones().into()).zip(all.get_mut(*relation as usize))
        else {
            break;
        };
        buffers = left;
        extents.insert(*extent, *bits);
    }
    all.retain(|(_, extents)| !extents.is_empty());
    all
}

/// The blocks of a relation that has these sizes on the source and here.
pub(super) fn batches(extents: &Extents, source_size: u32, size: u32) -> Vec<Batch> {
    let (source_size, size) = (i64::from(source_size), i64::from(size));
    let of_extent = |(&extent, &bits): (&u32, &u64)| {
        (0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| i64::from(extent) * 64 + bit)
    };
    let mut blocks = Vec::from_iter(extents.iter().flat_map(of_extent));
    // The longest end of the relation of which nearly all is hot. That also covers an index that was rebuilt.
    let is_dense =
        |(at, block): &(usize, &i64)| (blocks.len() - at) as i64 * 10 >= (source_size - **block) * 9;
    let start = blocks.iter().enumerate().find(is_dense).map_or(source_size, |(_, block)| *block);
    let own_start =
        if start == 0 && size <= 2 * source_size { 0 } else { (size - (source_size - start)).max(0) };
    blocks.retain(|block| *block < start.min(own_start));
    blocks.extend(own_start..size);
    let batch = |blocks: &[i64]| {
        let (firsts, lasts) =
            blocks.chunk_by(|a, b| a + 1 == *b).filter_map(|run| Some((*run.first()?, *run.last()?))).unzip();
        Batch { firsts, lasts, blocks: blocks.len() }
    };
    blocks.chunks(BATCH_BLOCKS).map(batch).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(extents: &[(u32, u64)], source_size: u32, size: u32) -> Vec<(i64, i64)> {
        batches(&extents.iter().copied().collect(), source_size, size)
            .into_iter()
            .flat_map(|batch| batch.firsts.into_iter().zip(batch.lasts))
            .collect()
    }

    #[test]
    fn old_blocks_keep_their_numbers_and_new_ones_their_distance_from_the_end() {
        assert_eq!(ranges(&[(0, 0b1101), (9, u64::MAX)], 640, 700), [(0, 0), (2, 3), (636, 699)]);
        assert_eq!(ranges(&[(0, u64::MAX)], 64, 80), [(0, 79)]);
        assert_eq!(ranges(&[(0, 0b11), (5, 1)], 640, 100), [(0, 1)]);
        assert_eq!(ranges(&[(0, u64::MAX)], 64, 0), []);
    }

    #[test]
    fn the_coldest_extents_are_left_out() {
        let pages = HotPages {
            relations: vec![HotRelation::default()],
            relation: vec![0; 2],
            extent: vec![7, 3],
            blocks: vec![0b111; 2],
        };
        assert_eq!(hottest(&pages, 5)[0].1, Extents::from([(7, 0b111)]));
    }
}
