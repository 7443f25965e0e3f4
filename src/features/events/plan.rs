//! Chooses how the events of a query are found.
//!
//! Each alternative of a query is read from the index: by its stream, by one of its tags, or by its kinds, whichever
//! has the fewest entries. A prefix stands for the streams that have it. If no index applies, the log is scanned.

use std::ops::Range;

use super::event::{KIND, TAG};
use super::late_tags::LatePositions;
use super::merge::{Inputs, RecordSource, ScanChoice};
use super::query::QueryItem;
use super::selector::Selector;
use super::{Events, Query};
use crate::wall::SearchTerm;
use crate::{Offset, Result};

/// To compare searches, their index entries are counted up to each of these limits in turn, until one search stays
/// below it.
const COUNT_LIMITS: [usize; 3] = [16, 256, 4_096];

/// Beginning a search takes as long as scanning this many events.
const POSITIONS_PER_SEARCH: Offset = 16;

/// The most streams that are searched for one prefix. Each search holds an event.
const PREFIX_SEARCHES_MAX: Offset = 4_096;

impl Events {
    /// Returns inputs that have all events of `selector` at `positions`, and possibly others.
    pub(super) fn inputs_for(&self, selector: &Selector, positions: Range<Offset>) -> Result<Inputs> {
        let query = selector.candidates();
        let partition = &self.inner.partition;
        let mut terms = Vec::new();
        for item in &query.items {
            match self.terms_for(selector, item, &positions)? {
                Some(item_terms) => terms.extend(item_terms),
                // A scan covers the other alternatives too.
                None => return Ok(Inputs::scan(partition, positions)),
            }
        }
        let log = partition.opened()?;
        let searches = terms.iter().map(|term| log.search(term.clone(), positions.clone()));
        let searches = searches.map(|search| search.map(RecordSource::Indexed));
        let mut searches = searches.collect::<Result<Vec<_>>>()?;
        let late = terms.iter().flat_map(|term| late_positions(selector, term, &positions));
        searches.extend(late.map(|positions| RecordSource::Late(partition.clone(), positions)));
        // A scan fails at any corrupt event, so a query by streams and tags stays with the index.
        let may_scan = query.items.iter().any(|item| item.stream.is_none() && item.tags.is_empty());
        let scan_choice = if may_scan { Some(ScanChoice::new(partition, terms)) } else { None };
        Ok(Inputs::searches(searches, positions, scan_choice))
    }

    /// Returns search terms that together find all events of `item`, or `None` if they need a scan.
    fn terms_for(
        &self,
        selector: &Selector,
        item: &QueryItem,
        positions: &Range<Offset>,
    ) -> Result<Option<Vec<SearchTerm>>> {
        let searches = self.index_searches(item);
        if !searches.is_empty() || item.prefix.is_empty() {
            return self.most_selective(selector, searches, positions);
        }
        let position_count = positions.end - positions.start;
        let names_max = PREFIX_SEARCHES_MAX.min(position_count / POSITIONS_PER_SEARCH);
        let names = self.names_for_query(&item.prefix, position_count, names_max as usize)?;
        Ok(names.map(|names| names.into_iter().map(SearchTerm::Key).collect()))
    }

    /// Returns the alternative index searches, each of which finds all events of `item`. A search is the union of its
    /// terms.
    fn index_searches(&self, item: &QueryItem) -> Vec<Vec<SearchTerm>> {
        let header =
            |name: &str, value: &String| SearchTerm::Header(name.to_owned(), value.as_bytes().to_vec());
        let mut searches = Vec::new();
        // The empty name selects the events without a stream. Their keys can be any subject, so no search by key finds
        // them.
        if let Some(stream) = &item.stream
            && !stream.is_empty()
        {
            searches.push(vec![SearchTerm::Key(stream.as_bytes().to_vec())]);
        }
        for tag in &item.tags {
            searches.push(vec![header(TAG, tag)]);
        }
        if !item.kinds.is_empty() && self.has_index_of_kinds() {
            searches.push(item.kinds.iter().map(|kind| header(KIND, kind)).collect());
        }
        searches
    }

    /// Returns the search with the fewest index entries at `positions`, or `None` if there are no searches.
    fn most_selective(
        &self,
        selector: &Selector,
        mut searches: Vec<Vec<SearchTerm>>,
        positions: &Range<Offset>,
    ) -> Result<Option<Vec<SearchTerm>>> {
        if searches.len() <= 1 {
            return Ok(searches.pop());
        }
        let partition = &self.inner.partition;
        let mut best_index = 0;
        // Counting stops at `limit`, so the counts decide only if one stays below it. If none does, the limit is
        // raised.
        for limit in COUNT_LIMITS {
            let mut best_count = usize::MAX;
            for (index, terms) in searches.iter().enumerate() {
                let counts = terms
                    .iter()
                    .map(|term| partition.opened()?.count_matches(term, positions.clone(), limit));
                let late = terms.iter().flat_map(|term| late_positions(selector, term, positions)).flatten();
                let count = counts.sum::<Result<usize>>()? + late.take(limit).count();
                if count < best_count {
                    best_count = count;
                    best_index = index;
                }
            }
            if best_count < limit {
                break;
            }
        }
        Ok(Some(searches.swap_remove(best_index)))
    }

    /// Returns whether the index finds all events of a query.
    pub(super) fn is_indexed(&self, query: &Query) -> bool {
        query.items.iter().all(|item| !self.index_searches(item).is_empty())
    }

    pub(super) fn has_index_of_kinds(&self) -> bool {
        self.inner.topic.settings().get_index_headers().iter().any(|name| name == KIND)
    }
}

/// Returns the events that a search for `term` misses, because they have that tag only as a late one.
fn late_positions(selector: &Selector, term: &SearchTerm, positions: &Range<Offset>) -> Vec<LatePositions> {
    match term {
        SearchTerm::Header(name, tag) if name == TAG => {
            LatePositions::of(selector.tagging_types(), &String::from_utf8_lossy(tag), positions)
        }
        _ => Vec::new(),
    }
}
