//! After a repair has given records up, views and snapshots follow from the events that are left.

use logstead::archive::Repair;
use logstead::codec::Json;
use logstead::events::{Events, Query, TypedView, ViewConfig};
use logstead::testing::SimDisk;
use logstead::{Result, Store};

use super::erasing::{Addresses, moved};
use crate::common::search::position_of;

const EVENTS: usize = 9;

fn open_places(events: &Events) -> Result<TypedView<String, bool>> {
    events.view_with("places", Query::all(), ViewConfig::new(Json).version(1), |event, rows| {
        Ok(rows.put(str::from_utf8(event.data())?, &true)?)
    })
}

#[test]
fn a_repair_deletes_the_views_and_snapshots_that_depend_on_lost_records() -> Result<()> {
    for (damaged, left, deleted) in [("shop.view.places", EVENTS, 1), ("shop", EVENTS - 1, 2)] {
        let disk = SimDisk::new(1);
        let options = || Store::options().disk(&disk);
        let store = options().open("/data")?;
        let events = Events::open(&store, "shop")?;
        let customers = events.aggregates::<Addresses>().snapshots_with("customers", 1, Json)?;
        let places = open_places(&events)?;
        for number in 0..EVENTS {
            customers.execute("ada", moved(&format!("place-{number}")))?;
            places.update()?;
        }
        store.close()?;
        let file = format!("/data/{damaged}-0/00000000000000000000.log");
        let at = position_of(&disk.read_file(&file)?, "place-4").unwrap();
        disk.rot(&file, at as u64, 1)?;

        let repair = Repair::default().options(options()).accept_loss(true);
        for report in [repair.plan("/data")?, repair.execute("/data")?] {
            let deletions = report.repaired.iter().filter(|finding| finding.why.contains("it is deleted"));
            assert_eq!((deletions.count(), report.remaining.len()), (deleted, 0), "{report:?}");
        }
        let events = Events::open(&options().open("/data")?, "shop")?;
        assert_eq!(open_places(&events)?.rows().count()?, left);
        assert_eq!(
            events.aggregates::<Addresses>().snapshots_with("customers", 1, Json)?.load("ada")?.0.len(),
            left
        );
    }
    Ok(())
}
