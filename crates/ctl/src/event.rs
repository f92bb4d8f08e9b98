//! What several commands need to know about a watch event.

use cored_proto::mvccpb::Event;
use cored_proto::mvccpb::event::EventType;

pub fn is_delete(event: &Event) -> bool {
    event.r#type() == EventType::Delete
}
