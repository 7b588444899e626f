//! Feeds the rows of a step to a decoder, with the features of their images.

use mlx_rs::error::Exception;
use pomona_sched::{RowWork, Step};

use crate::models::decoder::images::{FeedImages, ImageFeatures};
use crate::pass::Feed;
use crate::worker::lane::Lane;
use crate::worker::running::{Running, UnreadDrafts};
use crate::worker::sequence::Sequence;
use crate::worker::sequences::Sequences;
use crate::worker::vision::FeatureCache;

/// Starts a pass over the rows whose next token no queued step has computed.
pub(super) fn begin_decoder(
    step: &Step,
    drafts: UnreadDrafts,
    lane: &Lane,
    sequences: &Sequences,
    features: &FeatureCache,
) -> Result<Running, Exception> {
    let mut running = Running { drafts, ..Running::default() };
    let mut feeds = Vec::new();
    let mut images = Vec::new();
    for row in &step.rows {
        let sequence = &sequences[row.id];
        if sequence.next_token.is_some() {
            continue;
        }
        let mut tokens = sequence.known_tokens(row.start, row.len);
        tokens.extend_from_slice(&row.drafts);
        lane.decoder.read_ahead(&sequence.request.prompt, row.start, row.len);
        running.ids.push(row.id);
        images.push(images_of(row, sequence, features)?);
        feeds.push(Feed { slot: row.kv_slot, start: row.start, tokens, wants_logits: row.emits });
    }
    if !feeds.is_empty() {
        let drafts: Vec<_> = running.ids.iter().map(|id| running.drafts.get(*id)).collect();
        let mut pass = lane.decoder.begin_with_drafts(feeds, &images, &drafts)?;
        pass.has_drafts = step.drafted() > 0;
        running.pass = Some(pass);
    }
    Ok(running)
}

fn images_of<'a>(
    row: &RowWork,
    sequence: &'a Sequence,
    cache: &'a FeatureCache,
) -> Result<FeedImages<'a>, Exception> {
    let layout = &sequence.images.layout;
    let mut features = Vec::new();
    for key in &sequence.images.keys[layout.images_in(row.start..row.start + row.fed())] {
        let cached = cache.get(key);
        let cached = cached.ok_or_else(|| Exception::custom("an image in a step has no features"))?;
        features.push(ImageFeatures { rows: &cached.rows, deepstack: &cached.deepstack });
    }
    Ok(FeedImages { layout, features })
}
