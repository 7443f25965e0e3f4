//! The guide of 0.1.10 had a loop of its own in place of `Events::process_manager`. Its program keeps working, and can
//! move as the changelog says.

include_guide::program!("tests/fixtures/process-loop-43fbd3d9.md", "struct Shop");

use logstead::events::ProcessManager;

use super::site::Site;

#[test]
fn the_program_with_its_own_loop_keeps_working() {
    main().unwrap();
}

/// The reactions of the loop under its name, apart from the call of the carrier.
fn fulfilment(shop: &Shop) -> ProcessManager {
    let orders = shop.orders.clone();
    let stocks = shop.stocks.clone();
    let manager = shop.events.process_manager("fulfilment", Query::all(), move |event, reaction| {
        if event.stream().starts_with(STOCK) {
            let StockEvent::Reserved { order, goods } = event.decode()? else { return Ok(()) };
            return Ok(reaction.execute(&orders, &order, |_| [OrderEvent::Confirmed(goods)])?);
        }
        let apples = stock_stream(APPLES);
        match event.decode()? {
            OrderEvent::Placed(goods) => {
                reaction.execute(&stocks, &apples, |stock| [stock.reserve(event.stream(), goods)])?
            }
            OrderEvent::Confirmed(_) => {
                reaction.set_deadline(event.timestamp_ms() + TIME_TO_PAY.as_millis() as i64)?
            }
            OrderEvent::Expired(goods) => {
                reaction.execute(&stocks, &apples, |_| [StockEvent::Released(goods)])?
            }
            _ => {}
        }
        Ok(())
    });
    let orders = shop.orders.clone();
    manager
        .on_deadline(move |event, reaction| Ok(reaction.execute(&orders, event.stream(), Order::expire)?))
        .unwrap()
}

#[test]
fn managers_continue_where_the_loop_has_stopped_and_its_timeouts_still_come() {
    let site = Site::new();
    let shop = Shop::open(&site.store).unwrap();
    let advance = || shop.advance(&|_| Ok(Answer::Accepted)).unwrap();
    shop.receive("note", Goods { article: APPLES, count: 10 }).unwrap();
    for id in [1, 2, 3] {
        shop.place(id, TWO_APPLES).unwrap();
    }
    advance();
    shop.pay(1).unwrap();
    advance();
    // The loop does not see these two any more.
    shop.pay(2).unwrap();
    shop.place(4, TWO_APPLES).unwrap();
    drop(shop);
    site.store.close().unwrap();

    let site = Site::open(site.disk, "/data", site.work);
    let shop = Shop::open(&site.store).unwrap();
    let position = shop.events.subscription_position("fulfilment").unwrap();
    shop.events.set_subscription_position("shipping", position).unwrap();
    let orders = shop.orders.clone();
    let shipping = shop.events.process_manager("shipping", Query::kinds(["Paid"]), move |event, reaction| {
        Ok(reaction.execute(&orders, event.stream(), |_| [OrderEvent::Shipped])?)
    });
    let fulfilment = fulfilment(&shop);
    for _ in 0..2 {
        shop.timers.fire_due().unwrap();
        shop.handle_timeouts().unwrap();
        while fulfilment.catch_up().unwrap() + shipping.catch_up().unwrap() > 0 {}
        site.work.clock.advance(TIME_TO_PAY);
    }

    assert_eq!(shop.timers.status().unwrap().waiting, 0);
    let streams = [1, 2, 3, 4].map(order_stream);
    let states = streams.each_ref().map(|stream| Order::clone(&shop.orders.load(stream).unwrap()));
    assert_eq!(states, [Order::Shipped, Order::Shipped, Order::Expired, Order::Expired]);
    assert_eq!(streams.map(|stream| shop.events.version(&stream).unwrap()), [4, 4, 3, 3]);
    assert_eq!(shop.stocks.load(&stock_stream(APPLES)).unwrap().available, 6);
}
