//! The programs of the guides and the recipes, run through bad days. Each piece of work must take effect, or be given up visibly
//! if it is invalid, without an operator.
//!
//! `site` has what the test supplies, and `days` what happens. The other files connect the programs to them.

#![allow(dead_code, reason = "the programs come with their `main`, which runs as a doc test or in `recipes`")]

mod days;
mod events;
mod loops;
mod paid_orders;
mod pools;
mod process_loop;
mod process_manager;
mod recipes;
mod reminders;
mod site;

use days::Day::{self, BadRecord, Outage, Restore, SlowWork};
use days::{Repeats, Row};
use logstead::pool::OrderBy;

/// Makes a test of each row. It has all days but those that the row lists. A row that names the order of its
/// pool also has the days on which records fail.
macro_rules! table {
    ($(
        $name:ident: $start:path, $repeats:ident, backlog $backlog:literal, $(by $order:ident,)? not $skipped:expr;
    )*) => {$(
        #[test]
        fn $name() {
            let skipped: &[Day] = &$skipped;
            let order = [$(OrderBy::$order)?].first().copied();
            let row = Row { start: $start, repeats: Repeats::$repeats, backlog: $backlog, order, skipped };
            for day in crate::common::every_nth(days::of(&row), 4, stringify!($name).len()) {
                days::live(&row, day);
            }
        }
    )*};
}

// Slow work and an outage do not apply to a program that calls nothing outside of the store. The README says what its
// loop repeats after an error. A restore of the outbox needs an operator, whose steps have tests of their own. A report
// that fails has one too.
table! {
    the_readme_survives_bad_days: loops::readme::start, AfterTrouble, backlog 400, not [BadRecord, Outage];
    the_import_survives_bad_days: loops::import::start, Never, backlog 400, not [SlowWork, Outage];
    the_outbox_survives_bad_days: loops::outbox::start, Never, backlog 400, not [SlowWork, Outage, Restore];
    the_table_survives_bad_days: loops::table::start, Never, backlog 100, not [SlowWork, BadRecord, Outage];
    the_uploads_survive_bad_days: pools::uploads::start, Never, backlog 400, by Key, not [];
    the_job_queue_survives_bad_days: pools::job_queue::start, AfterTrouble, backlog 400, by Key, not [];
    the_jobs_with_ids_survive_bad_days: pools::job_book::start, Anytime, backlog 30, by Key, not [];
    the_repeating_job_survives_bad_days: pools::reports::start, Anytime, backlog 30, not [];
    the_service_on_tokio_survives_bad_days: pools::on_tokio::start, AfterTrouble, backlog 400, by Key, not [];
    the_service_with_signals_survives_bad_days:
        pools::with_signals::start, AfterTrouble, backlog 100, by Partition, not [];
    the_transactions_survive_bad_days: pools::transactions::start, Never, backlog 400, by Partition, not [];
    the_stream_survives_bad_days: events::stream::start, Never, backlog 400, not [SlowWork, Outage];
    the_deadlines_survive_bad_days: events::deadlines::start, Never, backlog 60, not [SlowWork, BadRecord, Outage];
    timers_without_a_handle_fire_on_bad_days: reminders::start, Never, backlog 60, not [SlowWork, BadRecord, Outage];
    the_view_survives_bad_days: events::view::start, Never, backlog 100, not [SlowWork, Outage];
    the_emails_survive_bad_days: events::emails::start, Never, backlog 60, not [SlowWork, BadRecord, Outage];
    the_thanks_survive_bad_days: events::thanks::start, Never, backlog 60, not [SlowWork, BadRecord, Outage];
    the_process_manager_survives_bad_days: process_manager::start, AfterTrouble, backlog 30, not [];
    the_started_manager_survives_bad_days: process_manager::start_with_pool, AfterTrouble, backlog 30, not [];
    the_concurrent_managers_survive_bad_days: process_manager::start_concurrent, AfterTrouble, backlog 30, not [];
    no_paid_order_expires_on_bad_days: paid_orders::start, AfterTrouble, backlog 30, not [];
    no_concurrent_paid_order_expires_on_bad_days: paid_orders::start_concurrent, AfterTrouble, backlog 30, not [];
}
