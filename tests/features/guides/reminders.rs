//! A piece is a timer. The program drops its handle after each call, and does not ask for the timers when it starts.

use logstead::{Record, TopicConfig};

use super::days::HOUR;
use super::site::{Outcome, Program, Site, Started};

const DUE: &str = "due";

struct Reminders;

pub(super) fn start(site: &Site) -> Started {
    site.store.open_topic(DUE, TopicConfig::keep_all())?;
    Ok(Box::new(Reminders))
}

impl Program for Reminders {
    fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
        let timers = site.store.timers("reminders")?;
        for piece in pieces {
            timers.send_after(&piece.to_string(), HOUR, Record::to(DUE).value(&site.work.text(*piece)))?;
        }
        Ok(())
    }

    fn step(&mut self, _: &Site) -> Outcome {
        Ok(())
    }

    fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
        site.pieces_in(DUE)
    }
}
