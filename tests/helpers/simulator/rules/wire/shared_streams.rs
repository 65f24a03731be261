//! Presents each watch of a shared stream as if it had a request and a stream of its own, so that
//! all rules about watches apply to it (protocol M4).

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::{AddedWatchBody, StreamChangeBody, WatchNumbersBody};

use super::Event;
use super::http::{Content, Request, Response, StreamEvent};

#[derive(Default)]
pub(super) struct SharedStreams {
    /// The streams by their paths, which have random ids.
    by_path: BTreeMap<Vec<String>, SharedStream>,
}

#[derive(Default)]
struct SharedStream {
    /// Each watch with the request that has added it.
    watches: BTreeMap<u64, (AddedWatchBody, Arc<Request>)>,
    /// The watches to which the next event belongs.
    addressed: Vec<Arc<Response>>,
}

impl SharedStreams {
    /// Returns the events that the rules get in place of this one.
    pub fn separate(&mut self, event: Event) -> Vec<Event> {
        match &event {
            Event::RequestSent(request) if is_shared(request) => {
                let stream = self.by_path.entry(request.path.clone()).or_default();
                let body = serde_json::from_slice::<StreamChangeBody>(&request.content.body);
                let added = body.unwrap_or_default().add.into_iter();
                stream.watches.extend(added.map(|it| (it.watch, (it, request.clone()))));
                vec![event]
            }
            Event::StreamEventSent(sent) if is_shared(&sent.response.request) => {
                let stream = self.by_path.get_mut(&sent.response.request.path);
                stream.expect("a request has opened it").separate(sent)
            }
            _ => vec![event],
        }
    }
}

fn is_shared(request: &Request) -> bool {
    request.path.get(2).is_some_and(|segment| segment == "streams")
}

impl SharedStream {
    fn separate(&mut self, sent: &StreamEvent) -> Vec<Event> {
        if let WatchNumbersBody::RECEIVERS | WatchNumbersBody::ENDED = sent.name.as_str() {
            let WatchNumbersBody { watches } = serde_json::from_str(&sent.data).expect("numbers");
            let response = |number| Arc::new(self.response_of(number, &sent.response));
            self.addressed = watches.iter().map(response).collect();
            return Vec::new();
        }

        let copy = |response: &Arc<Response>| {
            Event::StreamEventSent(Arc::new(StreamEvent {
                response: response.clone(),
                ..sent.clone()
            }))
        };
        self.addressed.iter().map(copy).collect()
    }

    /// Returns the response that a watch would have got alone.
    fn response_of(&self, number: &u64, stream: &Response) -> Response {
        let (watch, change) = &self.watches[number];
        let filter = [
            ("name", &watch.names),
            ("name_prefix", &watch.name_prefixes),
            ("group", &watch.groups),
            ("group_prefix", &watch.group_prefixes),
        ];
        let query = filter.into_iter().flat_map(|(parameter, values)| {
            values.iter().map(move |value| (parameter.to_owned(), value.clone()))
        });

        let mut content = Content::with_headers_of(&change.content);
        content.headers.push(("last-event-id".to_owned(), watch.after.clone()));
        content.headers.push(("quorate-hidden".to_owned(), watch.hidden.to_string()));
        let request = Request {
            id: (stream.request.id.0, stream.request.id.1 + *number as usize),
            client: change.client,
            server: change.server,
            method: "GET".to_owned(),
            path: vec!["v1".to_owned(), change.path[1].clone(), "watch".to_owned()],
            query: query.collect(),
            content,
            sent_ms: change.sent_ms,
            received_ms: change.received_ms.clone(),
        };
        let content = Content::with_headers_of(&stream.content);
        Response { request: Arc::new(request), status: 200, content }
    }
}
