//! A web service for room bookings: commands, a paged list, a live feed, deadlines, and an orderly stop.
//!
//! ```text
//! cargo run -p bookings -- data 127.0.0.1:3000
//! curl -X PUT    'localhost:3000/rooms/7/days/31?guest=ada&request=a1'    # books; the same request id books once
//! curl -X POST   'localhost:3000/rooms/7/days/31/payment?guest=ada&request=a3'
//! curl -X DELETE 'localhost:3000/rooms/7/days/31?guest=ada&request=a2'
//! curl           'localhost:3000/rooms/7/days?after=30&limit=50'
//! curl           'localhost:3000/feed'                                    # server-sent events
//! ```
//!
//! A booking that is not paid within 15 minutes is cancelled. A third argument sets another number of seconds.
//!
//! After SIGTERM or Ctrl-C it answers the open requests, ends the feeds, and closes the store. It waits up to three
//! seconds for clients that do not read their answers.

mod deadlines;
mod room;

use std::error::Error;
use std::time::Duration;

use axum::extract::{Path, Query as Params, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{self, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Json, Router};
use deadlines::{Deadlines, PAY_WITHIN};
use futures_util::StreamExt;
use logstead::events::{Aggregates, Bookmark, Command, Events, Outcome, TypedView, ViewConfig};
use logstead::{ErrorKind, Store, codec};
use room::{Change, Failure, Room};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

const PAGE_MAX: usize = 100;

/// How long open connections can delay the stop.
const STOP_WITHIN: Duration = Duration::from_secs(3);

#[derive(Clone)]
struct Service {
    events: Events,
    rooms: Aggregates<Room>,
    /// The guests by room and day.
    guests: TypedView<(u32, u32), String>,
    pay_within_ms: u64,
    /// Closed when the service stops.
    running: watch::Receiver<()>,
}

#[derive(Deserialize)]
struct Request {
    guest: String,
    /// An id that the client chooses. It sends the same one when it repeats the request.
    request: String,
}

#[derive(Deserialize)]
struct Page {
    after: Option<u32>,
    limit: Option<usize>,
}

impl Service {
    fn open(store: &Store, pay_within_ms: u64, running: watch::Receiver<()>) -> logstead::Result<Service> {
        let events = Events::open(store, "bookings")?;
        let rooms = events.aggregates().snapshots_with("rooms", 100, codec::Json)?;
        let guests = events.view_with(
            "guests",
            events.query_of::<Change>(),
            ViewConfig::new(codec::Json),
            |event, rows| {
                match event.decode()? {
                    Change::Booked { room, day, guest } => rows.put((room, day), &guest)?,
                    Change::Paid { .. } => {}
                    Change::Cancelled { room, day, .. } => rows.delete((room, day))?,
                }
                Ok(())
            },
        )?;
        guests.update()?;
        Ok(Service { events, rooms, guests, pay_within_ms, running })
    }

    fn command(&self, room: u32, request: &Request) -> Command<'_, Room> {
        self.rooms.command(format!("room-{room}")).header("user", &*request.guest).once(&request.request)
    }
}

async fn book(
    State(service): State<Service>,
    Path((room, day)): Path<(u32, u32)>,
    Params(request): Params<Request>,
) -> Result<Json<Value>, Failure> {
    let command = service.command(room, &request).header(PAY_WITHIN, service.pay_within_ms.to_string());
    command.run(|state| state.book(room, day, &request.guest)).await.map(answer)
}

async fn pay(
    State(service): State<Service>,
    Path((room, day)): Path<(u32, u32)>,
    Params(request): Params<Request>,
) -> Result<Json<Value>, Failure> {
    service.command(room, &request).run(|state| state.pay(room, day, &request.guest)).await.map(answer)
}

async fn cancel(
    State(service): State<Service>,
    Path((room, day)): Path<(u32, u32)>,
    Params(request): Params<Request>,
) -> Result<Json<Value>, Failure> {
    service.command(room, &request).run(|state| state.cancel(room, day, &request.guest)).await.map(answer)
}

fn answer(outcome: Outcome<Room>) -> Json<Value> {
    Json(json!({ "version": outcome.version(), "repeated": outcome.is_repeated() }))
}

async fn list(
    State(service): State<Service>,
    Path(room): Path<u32>,
    Params(page): Params<Page>,
) -> Result<Json<Value>, Failure> {
    let rows = service.guests.prefix((room,)).after(page.after.map(|day| (room, day)));
    let rows = rows.take(page.limit.unwrap_or(PAGE_MAX).min(PAGE_MAX))?;
    Ok(Json(rows.into_iter().map(|((_, day), guest)| json!({ "day": day, "guest": guest })).collect()))
}

/// Sends all changes, and then the new ones. A browser that reconnects sends the id of the last one that it has got.
async fn feed(State(service): State<Service>, headers: HeaderMap) -> Result<impl IntoResponse, Failure> {
    let last = headers.get("last-event-id").map(|id| id.to_str().unwrap_or_default().parse::<Bookmark>());
    let events =
        service.events.follow_from(service.events.query_of::<Change>(), last.transpose()?)?.into_async();
    let messages = events.map(|event| -> Result<_, axum::BoxError> {
        let event = event?;
        Ok(sse::Event::default().id(event.bookmark().to_string()).json_data(event.decode::<Change>()?)?)
    });
    let mut running = service.running;
    // Keep-alive messages let the server detect a client that has disconnected.
    Ok(Sse::new(messages.take_until(async move { running.changed().await })).keep_alive(KeepAlive::default()))
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let error = match self {
            Failure::Refused(why) => return (StatusCode::CONFLICT, why).into_response(),
            Failure::Store(error) => error,
        };
        let status = match error.kind() {
            ErrorKind::InvalidRecord { .. } | ErrorKind::InvalidConfig { .. } => StatusCode::BAD_REQUEST,
            ErrorKind::UnknownBookmark { .. } => StatusCode::GONE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, error.to_string()).into_response()
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (directory, address, seconds) = match arguments.as_slice() {
        [directory, address] => (directory, address, 15 * 60),
        [directory, address, seconds] => (directory, address, seconds.parse::<u32>()?),
        _ => {
            return Err(
                "usage: bookings DIRECTORY ADDRESS [SECONDS], for example: bookings data 127.0.0.1:3000"
                    .into(),
            );
        }
    };
    let store = Store::open(directory)?;
    let (end_feeds, mut running) = watch::channel(());
    let service = Service::open(&store, u64::from(seconds) * 1_000, running.clone())?;
    let deadlines = Deadlines::start(&store, &service.events, service.rooms.clone())?;
    let router = Router::new()
        .route("/rooms/{room}/days/{day}", put(book).delete(cancel))
        .route("/rooms/{room}/days/{day}/payment", post(pay))
        .route("/rooms/{room}/days", get(list))
        .route("/feed", get(feed))
        .with_state(service);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stop = async move {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        drop(end_feeds);
    };
    let listener = tokio::net::TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);
    let overdue = async {
        // This returns an error when the stop begins.
        let _ = running.changed().await;
        tokio::time::sleep(STOP_WITHIN).await;
    };
    let failed = async {
        while !deadlines.have_ended() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        served = axum::serve(listener, router).with_graceful_shutdown(stop) => served?,
        () = overdue => eprintln!("closing the connections that are still open"),
        () = failed => eprintln!("stopping, because unpaid bookings are no longer cancelled"),
    }
    deadlines.stop()?;
    Ok(store.close()?)
}
