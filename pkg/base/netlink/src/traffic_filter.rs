//! The filters of the qdiscs `clsact` and `ingress`. Constants are from `include/uapi/linux/pkt_sched.h`.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage};

use crate::rt::{Error, Rtnl};

/// The filters of one direction that have the same priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrafficFilter {
    pub is_ingress: bool,
    pub priority: u16,
}

fn message(link: u32, parent: TcHandle) -> TcMessage {
    let mut message = TcMessage::with_index(i32::try_from(link).unwrap_or(i32::MAX));
    message.header.parent = parent;
    message
}

/// `TC_H_MAKE(TC_H_CLSACT, TC_H_MIN_INGRESS)`, or the same with `TC_H_MIN_EGRESS`.
fn hook(is_ingress: bool) -> TcHandle {
    let minor = if is_ingress {
        TcHandle::MIN_INGRESS
    } else {
        TcHandle::MIN_EGRESS
    };
    TcHandle::new(TcHandle::CLSACT.major, minor)
}

impl Rtnl {
    /// The indexes of the links that have the qdisc `clsact`.
    pub fn links_with_clsact(&mut self) -> Result<Vec<u32>, Error> {
        let request = RouteNetlinkMessage::GetQdisc(TcMessage::default());
        let clsact = TcAttribute::Kind("clsact".to_string());
        self.dump(
            "list",
            "queueing disciplines",
            request,
            |response| match response {
                RouteNetlinkMessage::NewQdisc(qdisc) if qdisc.attributes.contains(&clsact) => {
                    qdisc.header.index.try_into().ok()
                }
                _ => None,
            },
        )
    }

    pub fn traffic_filters(&mut self, link: u32) -> Result<Vec<TrafficFilter>, Error> {
        let mut filters = Vec::new();
        for is_ingress in [true, false] {
            let request = RouteNetlinkMessage::GetFilter(message(link, hook(is_ingress)));
            let object = format_args!("#{link}");
            let listed = self.dump("list filters of", object, request, |response| match response {
                RouteNetlinkMessage::NewFilter(filter) => Some(TrafficFilter {
                    is_ingress,
                    priority: (filter.header.info >> 16) as u16,
                }),
                _ => None,
            })?;
            filters.extend(listed);
        }

        filters.dedup();
        Ok(filters)
    }

    pub fn delete_traffic_filter(&mut self, link: u32, filter: TrafficFilter) -> Result<(), Error> {
        let mut message = message(link, hook(filter.is_ingress));
        message.header.info = u32::from(filter.priority) << 16;
        let object = format_args!("#{link}");
        self.delete(
            "delete a filter of",
            object,
            RouteNetlinkMessage::DelFilter(message),
        )
    }

    /// Deletes the qdisc `clsact` with its filters.
    pub fn delete_clsact(&mut self, link: u32) -> Result<(), Error> {
        let request = RouteNetlinkMessage::DelQdisc(message(link, TcHandle::INGRESS));
        self.delete("delete the qdisc clsact of", format_args!("#{link}"), request)
    }
}
