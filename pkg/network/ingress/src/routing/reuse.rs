//! Per-thread caches of what most requests would otherwise allocate.

use std::cell::RefCell;
use std::net::IpAddr;

use http::{HeaderMap, HeaderValue};

/// The number of spare maps, and the largest capacity that is kept: up to 330 kB for each worker.
const MAPS_MAX: usize = 64;
const CAPACITY_MAX: usize = 48;

thread_local! {
    static MAPS: RefCell<Vec<HeaderMap>> = const { RefCell::new(Vec::new()) };
    static ADDRESS: RefCell<Option<(IpAddr, HeaderValue)>> = const { RefCell::new(None) };
}

/// Returns an empty map, recycled if possible. A request's headers exceed the 1 kB up to which glibc caches
/// allocations, and each larger allocation makes glibc consolidate its free lists.
pub(crate) fn header_map(capacity: usize) -> HeaderMap {
    let spare = MAPS
        .with_borrow_mut(Vec::pop)
        .filter(|map| map.capacity() >= capacity);
    spare.unwrap_or_else(|| HeaderMap::with_capacity(capacity))
}

pub(crate) fn recycle(mut map: HeaderMap) {
    map.clear();
    MAPS.with_borrow_mut(|maps| {
        if maps.len() < MAPS_MAX && map.capacity() <= CAPACITY_MAX {
            maps.push(map);
        }
    });
}

/// An address as a header value. Behind a load balancer, consecutive requests often have the same one.
pub(crate) fn address_value(address: IpAddr) -> Option<HeaderValue> {
    ADDRESS.with_borrow_mut(|last| {
        if last.as_ref().is_none_or(|(known, _)| *known != address) {
            *last = Some((address, address.to_string().try_into().ok()?));
        }
        last.as_ref().map(|(_, value)| value.clone())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_of_an_earlier_request_remains() {
        let mut map = header_map(12);
        map.append("cookie", HeaderValue::from_static("a"));
        map.append("cookie", HeaderValue::from_static("b"));
        recycle(map);
        assert!(header_map(12).is_empty());

        for text in ["10.0.0.1", "10.0.0.1", "fd00::1", "10.0.0.1"] {
            assert_eq!(address_value(text.parse().unwrap()).unwrap(), text);
        }
    }
}
