//! Allocates node ports by number, so that two Services cannot use TCP/N and UDP/N.

use std::collections::BTreeMap;

use svcnet_model::types::NodePortRange;

use super::number_range::{AllocationError, NumberRange};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodePortAllocator {
    range: NodePortRange,
    numbers: NumberRange,
    /// The ports that processes on each node listen on.
    host_ports: BTreeMap<String, Vec<u16>>,
}

impl NodePortAllocator {
    pub(super) fn new(range: NodePortRange) -> Self {
        let first = u64::from(range.first());
        let end = u64::from(range.last()) + 1;

        Self {
            range,
            numbers: NumberRange::new(first..end, first + static_band(range.size()), []),
            host_ports: BTreeMap::new(),
        }
    }

    /// Reserves the ports that a node's own programs listen on: a Service with such a port would get the
    /// program's traffic on that node. They are only assigned on request.
    pub(super) fn reserve_host_ports(&mut self, node: &str, ports: Vec<u16>) {
        if self.host_ports.get(node).map_or(&[][..], Vec::as_slice) == ports {
            return;
        }

        if ports.is_empty() {
            self.host_ports.remove(node);
        } else {
            self.host_ports.insert(node.to_string(), ports);
        }

        let reserved = self
            .host_ports
            .values()
            .flatten()
            .map(|port| u64::from(*port))
            .collect();
        self.numbers.reserve(reserved);
    }

    /// Applies a report that another server received.
    pub(super) fn observe_host_ports(&mut self, node: &str, ports: Vec<u16>, is_current: bool) {
        if is_current {
            self.reserve_host_ports(node, ports);
        } else if self.host_ports.get(node) == Some(&ports) {
            self.reserve_host_ports(node, Vec::new());
        }
    }

    pub(super) fn allocate(&mut self, port: i64) -> Result<(), AllocationError> {
        let number = u64::try_from(port).map_err(|_| AllocationError::OutOfRange)?;
        self.numbers.allocate(number)
    }

    pub(super) fn allocate_next(&mut self, random: u64) -> Result<i64, AllocationError> {
        self.numbers.allocate_next(random).map(u64::cast_signed)
    }

    /// Marks the port of a stored Service as allocated, even if it is taken.
    pub(super) fn restore(&mut self, port: i64) -> Result<(), AllocationError> {
        match u64::try_from(port) {
            Ok(number) if self.numbers.contains(number) => {
                if self.numbers.restore(number) {
                    Ok(())
                } else {
                    Err(AllocationError::AlreadyAllocated)
                }
            }
            _ => Err(AllocationError::OutOfRange),
        }
    }

    pub(super) fn release(&mut self, port: i64) {
        if let Ok(number) = u64::try_from(port) {
            self.numbers.release(number);
        }
    }

    pub(super) fn observe(&mut self, port: i64, is_allocated: bool) {
        if let Ok(number) = u64::try_from(port) {
            self.numbers.observe(number, is_allocated);
        }
    }

    pub(super) fn range(&self) -> NodePortRange {
        self.range
    }

    pub(super) fn allocated(&self) -> u64 {
        self.numbers.allocated()
    }
}

/// Number of ports at the start of the range that are only given on request: `min(max(16, size/32), 128)`
/// (KEP-3668), but none in a range of 16 or fewer.
fn static_band(size: u32) -> u64 {
    if size <= 16 {
        0
    } else {
        u64::from((size / 32).clamp(16, 128))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocator(range: &str) -> NodePortAllocator {
        NodePortAllocator::new(range.parse().unwrap())
    }

    #[test]
    fn bands_are_the_same_as_in_kubernetes() {
        assert_eq!(allocator("30000-32767").allocate_next(0), Ok(30086));
        assert_eq!(allocator("30000-30015").allocate_next(0), Ok(30000));
        assert_eq!(allocator("30000-30019").allocate_next(0), Ok(30016));
        assert_eq!(allocator("1-65535").allocate_next(0), Ok(129));
    }

    #[test]
    fn ports_of_host_programs_are_given_only_on_request() {
        let mut ports = allocator("30000-30002");
        ports.reserve_host_ports("n1", vec![30000, 30001]);
        ports.reserve_host_ports("n2", vec![30001]);

        assert_eq!(ports.allocate_next(0), Ok(30002));
        assert_eq!(ports.allocate_next(0), Err(AllocationError::Full));
        assert_eq!(ports.allocate(30001), Ok(()));

        ports.reserve_host_ports("n1", Vec::new());
        assert_eq!(ports.allocate_next(0), Ok(30000));

        ports.release(30001);
        assert_eq!(ports.allocate_next(0), Err(AllocationError::Full));

        ports.reserve_host_ports("n2", Vec::new());
        assert_eq!(ports.allocate_next(0), Ok(30001));

        let mut expected = allocator("30000-30002");
        for port in 30000..30003 {
            expected.allocate(port).unwrap();
        }
        assert_eq!(ports, expected);
    }

    #[test]
    fn ports_outside_the_range_are_refused() {
        let mut ports = allocator("30000-32767");
        for port in [-1, 0, 29999, 32768, 70000] {
            assert_eq!(ports.allocate(port), Err(AllocationError::OutOfRange), "{port}");
        }

        assert_eq!(ports.allocate(32767), Ok(()));
        assert_eq!(ports.allocate(32767), Err(AllocationError::AlreadyAllocated));

        ports.release(32767);
        assert_eq!(ports.allocate(32767), Ok(()));
        assert_eq!(ports.allocated(), 1);
    }
}
