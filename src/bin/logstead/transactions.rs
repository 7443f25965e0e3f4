//! The command `transactions`, which lists the transactions that have not ended, and aborts one.

use logstead::admin::{TransactionDescription, TransactionState};
use serde_json::{Value, json};

use crate::Common;
use crate::failure::{Done, Failure, Problems};
use crate::output::{self, or_dash};
use crate::topics::tell_missing;

/// List the open transactions, or abort one
///
/// Readers of committed records wait at the first record of an open transaction. A running program aborts its own after
/// their time-out. --abort is for those that a broker has left, or whose decision is damaged.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data transactions
  logstead -d data transactions --abort billing")]
pub(crate) struct Transactions {
    /// Abort the transaction with this id
    #[arg(long, value_name = "ID")]
    abort: Option<String>,
}

impl Transactions {
    /// Lists the open transactions, or aborts the one that `--abort` names.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_read_only()?;
        let open = store.transactions()?;
        if let Some(id) = &self.abort {
            store.close()?;
            return abort(common, id, &open);
        }
        if common.json {
            output::json(&open.iter().map(transaction_json).collect())?;
        } else {
            output::table(["ID", "STATE", "OPEN FOR", "PARTITIONS"], open.iter().map(cells))?;
        }
        let mut problems = Problems::default();
        tell_missing(&store, &mut problems);
        problems.end()
    }
}

/// Aborts the transaction with this transactional id or producer id. `before` are the open transactions that a
/// read-only store has listed.
fn abort(common: &Common, id: &str, before: &[TransactionDescription]) -> Done {
    let has_id =
        |open: &&TransactionDescription| open.transactional_id == id || open.producer_id.to_string() == id;
    let transaction = before.iter().find(has_id).ok_or_else(|| {
        Failure::Usage(format!("there is no open transaction {id:?}; \"logstead transactions\" lists them"))
    })?;
    let inbox = common.inbox()?;
    let is_aborted = inbox.abort_transaction(&transaction.transactional_id)?;
    // Check whether the transaction is still open, unless another program has the store open (`is_beside`) and has
    // confirmed the abort. In that case the check could be wrong: this command's read-only store sees the abort only a
    // moment later, and the id may be in use again.
    let is_confirmed_by_owner = is_aborted && inbox.is_beside();
    let is_open = !is_confirmed_by_owner && inbox.store().transactions()?.iter().any(|open| has_id(&open));
    inbox.close()?;
    if is_open {
        return Err(Failure::Data(format!("{id} is committed, so it cannot be aborted")));
    }
    let text = if is_aborted {
        format!("aborted {id}")
    } else {
        // Opening the store ends the transactions of a program that has stopped.
        format!("{id} has ended: it is aborted, unless its program had committed it")
    };
    output::said(common.json, text, &json!({ "ended": id, "aborted_by_command": is_aborted }))
}

fn state(open: &TransactionDescription) -> &'static str {
    match open.state {
        TransactionState::PrepareCommit => "committing",
        TransactionState::PrepareAbort => "aborting",
        _ => "open",
    }
}

/// Returns the id, the state, the age and the partitions.
pub(crate) fn cells(open: &TransactionDescription) -> [String; 4] {
    let partitions: Vec<String> = open.partitions.iter().map(ToString::to_string).collect();
    let age = or_dash(open.age.map(indicatif::HumanDuration));
    [open.transactional_id.clone(), state(open).to_owned(), age, partitions.join(" ")]
}

pub(crate) fn transaction_json(open: &TransactionDescription) -> Value {
    let partitions = open.partitions.iter().map(|p| json!({ "topic": &*p.topic, "partition": p.partition }));
    json!({
        "id": open.transactional_id, "state": state(open), "producer_id": open.producer_id,
        "age_ms": open.age.map(|age| age.as_millis()), "partitions": partitions.collect::<Vec<_>>(),
    })
}
