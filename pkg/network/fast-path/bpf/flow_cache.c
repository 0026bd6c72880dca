// The flow cache. `src/abi.rs` mirrors the structs of this file, and `./build` compiles it.
//
// svcnet_observe runs where packets leave the node's network stack, after netfilter has accepted them. It reports busy flows to
// the agent, and verifies the flows that the agent has installed. svcnet_forward runs where packets enter, and forwards those of
// verified flows. In each new epoch, a flow takes the normal path until one of its packets leaves exactly as the cache would have
// sent it. The agent starts an epoch whenever rules or routes change, and the clock starts one twice a second, because many
// changes send no notification.
//
// The programs must pass the verifier of Linux 6.1, and use neither BTF nor GPL-only helpers.

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/udp.h>
#include <stdbool.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

// Continues with the next program or filter, both with tcx and with clsact.
#define NEXT TC_ACT_UNSPEC
// BPF_F_ADJ_ROOM_DECAP_L3_IPV6, from Linux 6.3 on.
#define DECAP_TO_IPV6 (1ULL << 8)
// Bytes of the outer IPv4, UDP and VXLAN headers and of the inner Ethernet header.
#define VXLAN_OVERHEAD 50
#define VXLAN_HAS_VNI bpf_htonl(1 << 27)
#define IP_FRAGMENT_BITS bpf_htons(0x3fff)
#define COUNTERS 4096
#define PORT_SLOTS 4096
// Between the two programs, a packet may be queued behind one round of NAPI polling: 64 packets, which are each observed twice.
#define VERIFICATION_WINDOW 128
// An epoch lasts at most 2^29 ns, or 0.54 s.
#define EPOCH_SHIFT 29
// The `tc_index` of a flow's VXLAN datagram between the underlay and the VXLAN link: "sv" in ASCII.
#define SEEN_ON_UNDERLAY 0x7376

enum { TCP_FIN = 1, TCP_SYN = 2, TCP_RST = 4, TCP_ACK = 16 };
enum { ECN_NONE, ECN_ECT1, ECN_ECT0, ECN_CE };
enum exit { EXIT_POD, EXIT_LINK, EXIT_ENCAPSULATED };

// IPv4 addresses use the first word.
struct tuple {
	__be32 addresses[8];
	__be32 ports;
	__u8 protocol;
	__u8 is_ipv6;
	__u16 padding;
};

// The headers before a packet. Only `ethernet` is present unless it is encapsulated.
struct frame {
	__u16 alignment;
	struct ethhdr ethernet;
	struct iphdr ip;
	struct udphdr udp;
	__be32 vxlan_flags;
	__be32 vni;
	struct ethhdr inner;
	__u16 padding;
};

// One direction of a connection. The agent never modifies an entry, it only inserts and deletes it.
struct flow {
	// The `scope_of` the last verification, shifted by 16 bits, and the largest packet that the normal path forwarded whole in it.
	// That size replaces an MTU.
	__u64 verified;
	__u64 packets;
	__u64 bytes;
	// The `fingerprint_of` the last packet that took the normal path to verify the flow.
	__u64 candidate;
	// The priority that the normal path assigns, for the qdisc of the outgoing link.
	__u32 priority;
	// The IP identification of the next outer header.
	__u16 next_id;
	// Set by the first SYN, FIN or RST: conntrack must see the rest.
	__u8 is_closing;
	__u8 needs_kernel_decapsulation;

	__u8 exit;
	__u8 is_translated;
	// The clock starts no epoch for the self-test: retransmissions would take the normal path, and hide a failure.
	__u8 is_self_test;
	// Set by the first packet that IPsec has decrypted. Such packets must not verify the flow for cleartext ones.
	__u8 uses_ipsec;
	__u32 in_link;
	__u32 out_link;
	// Source and destination of the outer header of arriving packets. Zero unless `in_link` is the VXLAN link.
	__be32 in_tunnel[2];
	__u16 in_macs[6];
	struct tuple translated;
	struct frame header;
	// The last epoch in which a packet reached the VXLAN link without having been seen on the underlay.
	__u32 unseen_epoch;
};

struct state {
	__u64 epoch;
	// On the monotonic clock. Zero while there are no flows.
	__u64 expires_ns;
	// Sampled packets per second.
	__u16 threshold;
	// One packet in `sampling_mask + 1` is sampled.
	__u16 sampling_mask;
	__u32 underlay;
	__be32 vni;
	__be16 vxlan_port;
	__u16 padding;
	__u32 bridge;
	__u32 vxlan;
};

struct cpu {
	// The epoch that svcnet_forward last read. A packet passes netfilter and svcnet_observe in one step, so the rules that
	// accepted it are at least that recent. The current epoch may be newer than those rules.
	__u32 epoch;
	// Whether the next leaving packet is one that the cache has forwarded.
	__u32 is_forwarding;
	// The number of leaving packets among which one may verify a flow.
	__u32 expected;
	__u32 random;
};

struct observation {
	struct tuple tuple;
	__u32 link;
	__u32 is_encapsulated;
	struct frame header;
};

struct counter {
	__u32 hash;
	__u32 packets;
};

struct packet {
	struct tuple tuple;
	union {
		struct iphdr v4;
		struct ipv6hdr v6;
	} ip;
	// The size of the largest IP packet after segmentation.
	__u32 size;
	__u8 tcp_flags;
	bool has_checksum;
};

struct map {
	__u32 type, key_size, value_size, max_entries, flags;
};

struct map SEC("maps") svcnet_state = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct state), 1, 0 };
// By the tuple of arriving packets. The agent sets the capacity.
struct map SEC("maps") svcnet_flows = { BPF_MAP_TYPE_HASH, sizeof(struct tuple), sizeof(struct flow), 1, BPF_F_NO_PREALLOC };
// From the tuple of leaving packets to that of arriving ones.
struct map SEC("maps") svcnet_exits = { BPF_MAP_TYPE_HASH, sizeof(struct tuple), sizeof(struct tuple), 1, BPF_F_NO_PREALLOC };
// Nonzero if a flow has ports whose XOR leads here. Other packets are not parsed, which keeps short connections cheap.
struct map SEC("maps") svcnet_ports = { BPF_MAP_TYPE_ARRAY, 4, 4, PORT_SLOTS, 0 };
struct map SEC("maps") svcnet_cpu = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct cpu), 1, 0 };
struct map SEC("maps") svcnet_counters = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct counter), COUNTERS, 0 };
struct map SEC("maps") svcnet_events = { BPF_MAP_TYPE_RINGBUF, 0, 0, 64 << 10, 0 };

static __always_inline void *only_element(struct map *map)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(map, &zero);
}

static __always_inline bool same_macs(const void *left, const void *right)
{
	const __u16 *a = left, *b = right;

	return !((a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]) | (a[3] ^ b[3]) | (a[4] ^ b[4]) | (a[5] ^ b[5]));
}

// Zero for a header with a correct checksum (RFC 1071).
static __always_inline __u16 ip_checksum(const struct iphdr *ip)
{
	const __u32 *words = (const void *)ip;
	__u64 sum = (__u64)words[0] + words[1] + words[2] + words[3] + words[4];

	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return ~(sum + (sum >> 16));
}

static __always_inline __u32 ip_header_length(const struct packet *packet)
{
	return packet->tuple.is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
}

static __always_inline __u8 tos_of(const struct packet *packet)
{
	return packet->tuple.is_ipv6 ? packet->ip.v6.priority << 4 | packet->ip.v6.flow_lbl[0] >> 4 : packet->ip.v4.tos;
}

static __always_inline __u8 ecn_of(const struct packet *packet)
{
	return tos_of(packet) & 3;
}

static __always_inline __u8 ttl_of(const struct packet *packet)
{
	return packet->tuple.is_ipv6 ? packet->ip.v6.hop_limit : packet->ip.v4.ttl;
}

// A verification covers the packets of one epoch that have the same DSCP and TTL, because rules may match those. `ttl` is the one
// with which the packet leaves.
static __always_inline __u64 scope_of(const struct packet *packet, __u32 epoch, __u8 ttl)
{
	return (__u64)epoch << 16 | (tos_of(packet) & ~3) << 8 | ttl;
}

// The fields of the IP header that the normal path must not alter. `ttl` is the one with which the packet leaves.
static __always_inline __u64 fingerprint_of(const struct packet *packet, __u32 epoch, __u8 ttl)
{
	// The first word of an IPv6 header has the traffic class and the flow label.
	__u32 fields = packet->tuple.is_ipv6 ? *(const __u32 *)&packet->ip.v6 : (__u32)packet->ip.v4.frag_off << 8 | packet->ip.v4.tos;

	return (__u64)epoch << 40 | (__u64)ttl << 32 | fields;
}

// Reads a TCP or UDP packet. Fails for fragments, IP options, extension headers and malformed headers.
static __always_inline bool parse(struct __sk_buff *skb, __u32 offset, __be16 ether_type, struct packet *packet)
{
	struct tuple *tuple = &packet->tuple;
	__u32 length, headers, available = skb->len - offset;
	union {
		struct udphdr udp;
		__be32 ports;
		__u8 tcp[20];
	} transport = {};

	__builtin_memset(packet, 0, sizeof(*packet));
	if (ether_type == bpf_htons(ETH_P_IP)) {
		struct iphdr *ip = &packet->ip.v4;

		if (bpf_skb_load_bytes(skb, offset, ip, sizeof(*ip)))
			return false;
		if (ip->version != 4 || ip->ihl != 5 || ip->frag_off & IP_FRAGMENT_BITS || ip_checksum(ip))
			return false;
		tuple->addresses[0] = ip->saddr;
		tuple->addresses[4] = ip->daddr;
		tuple->protocol = ip->protocol;
		length = bpf_ntohs(ip->tot_len);
	} else if (ether_type == bpf_htons(ETH_P_IPV6)) {
		struct ipv6hdr *ip = &packet->ip.v6;

		if (bpf_skb_load_bytes(skb, offset, ip, sizeof(*ip)) || ip->version != 6)
			return false;
		__builtin_memcpy(&tuple->addresses[0], &ip->saddr, 16);
		__builtin_memcpy(&tuple->addresses[4], &ip->daddr, 16);
		tuple->protocol = ip->nexthdr;
		tuple->is_ipv6 = true;
		length = bpf_ntohs(ip->payload_len) + sizeof(*ip);
	} else {
		return false;
	}

	headers = ip_header_length(packet);
	if (tuple->protocol == IPPROTO_TCP) {
		if (bpf_skb_load_bytes(skb, offset + headers, &transport, sizeof(transport.tcp)))
			return false;
		headers += (transport.tcp[12] >> 4) * 4;
		packet->tcp_flags = transport.tcp[13];
		packet->has_checksum = true;
	} else if (tuple->protocol == IPPROTO_UDP) {
		if (bpf_skb_load_bytes(skb, offset + headers, &transport, sizeof(transport.udp)))
			return false;
		headers += sizeof(transport.udp);
		packet->has_checksum = transport.udp.check;
	} else {
		return false;
	}

	// Ethernet pads short frames.
	if (length < headers || length > available || (length < available && skb->len != ETH_ZLEN))
		return false;
	tuple->ports = transport.ports;
	packet->size = skb->gso_size ? headers + skb->gso_size : length;
	return packet->size <= 0xffff;
}

// Reads the frame and the packet. With `may_be_vxlan`, a VXLAN datagram of the overlay yields its inner packet.
static __always_inline bool parse_frame(struct __sk_buff *skb, const struct state *state, bool may_be_vxlan, struct frame *frame,
					struct packet *packet, bool *is_encapsulated)
{
	__builtin_memset(frame, 0, sizeof(*frame));
	*is_encapsulated = false;
	if (skb->vlan_present || !parse(skb, ETH_HLEN, skb->protocol, packet))
		return false;
	if (!may_be_vxlan || packet->tuple.is_ipv6 || packet->tuple.protocol != IPPROTO_UDP ||
	    ((__be16 *)&packet->tuple.ports)[1] != state->vxlan_port)
		return !bpf_skb_load_bytes(skb, 0, &frame->ethernet, ETH_HLEN);

	*is_encapsulated = true;
	if (bpf_skb_load_bytes(skb, 0, &frame->ethernet, ETH_HLEN + VXLAN_OVERHEAD))
		return false;
	if (frame->vxlan_flags != VXLAN_HAS_VNI || frame->vni != state->vni)
		return false;
	return parse(skb, ETH_HLEN + VXLAN_OVERHEAD, frame->inner.h_proto, packet);
}

// The ports of a packet, if it is TCP or UDP without options.
static __always_inline const __be16 *ports_of(const struct ethhdr *ethernet)
{
	return (const void *)(ethernet + 1) + (ethernet->h_proto == bpf_htons(ETH_P_IP) ? sizeof(struct iphdr) : sizeof(struct ipv6hdr));
}

// False only if the packet belongs to no flow. It reads without validating, and only from the linear part of the packet.
static __always_inline bool may_have_flow(struct __sk_buff *skb, const struct state *state)
{
	const void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	const __be16 *ports;
	__u32 slot, *flows;

	if (data + ETH_HLEN > end)
		return true;
	ports = ports_of(data);
	if ((void *)(ports + 2) > end)
		return true;
	if (ports[1] == state->vxlan_port && skb->ifindex == state->underlay) {
		if (data + VXLAN_OVERHEAD + ETH_HLEN > end)
			return true;
		ports = ports_of(data + VXLAN_OVERHEAD);
		if ((void *)(ports + 2) > end)
			return true;
	}
	slot = bpf_ntohs(ports[0] ^ ports[1]) % PORT_SLOTS;
	flows = bpf_map_lookup_elem(&svcnet_ports, &slot);
	return flows && *flows;
}

static __always_inline bool enters_as_expected(struct __sk_buff *skb, const struct flow *flow, const struct frame *frame,
					       bool is_encapsulated)
{
	if (!is_encapsulated)
		return skb->ifindex == flow->in_link && same_macs(&frame->ethernet, flow->in_macs);

	return skb->pkt_type == PACKET_HOST && flow->in_tunnel[0] && frame->ip.saddr == flow->in_tunnel[0] &&
	       frame->ip.daddr == flow->in_tunnel[1] && same_macs(&frame->inner, flow->in_macs);
}

// Removes the outer headers. If it fails, the packet is unchanged, and passes svcnet_forward again on the VXLAN link.
static __always_inline bool decapsulate(struct __sk_buff *skb, struct flow *flow, const struct frame *frame, struct packet *packet)
{
	__u8 outer = frame->ip.tos & 3, inner = ecn_of(packet);

	// The helper leaves a packet marked as tunnelled, which breaks its segmentation. Only TCP for a local pod needs none. All later
	// packets of the flow take the same path, so that they stay in order.
	if (skb->gso_size && (packet->tuple.protocol == IPPROTO_UDP || flow->exit != EXIT_POD))
		flow->needs_kernel_decapsulation = true;
	if (flow->needs_kernel_decapsulation)
		return false;

	// RFC 6040, section 4.2. The kernel handles the irregular combinations.
	if ((outer != ECN_NONE && inner == ECN_NONE) || (outer == ECN_ECT1 && inner == ECN_ECT0))
		return false;
	if (bpf_skb_adjust_room(skb, -VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC,
				BPF_F_ADJ_ROOM_FIXED_GSO | (packet->tuple.is_ipv6 ? DECAP_TO_IPV6 : 0)))
		return false;

	if (outer == ECN_CE && packet->tuple.is_ipv6)
		packet->ip.v6.flow_lbl[0] |= ECN_CE << 4;
	else if (outer == ECN_CE)
		packet->ip.v4.tos |= ECN_CE;
	return true;
}

// Makes room for the outer headers. If it fails, the packet is unchanged.
static __always_inline bool make_room(struct __sk_buff *skb)
{
	__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L4_UDP |
		      BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN) | BPF_F_ADJ_ROOM_ENCAP_L2_ETH;

	return skb->len - ETH_HLEN + VXLAN_OVERHEAD <= 0xffff && !bpf_skb_adjust_room(skb, VXLAN_OVERHEAD, BPF_ADJ_ROOM_MAC, flags);
}

static __always_inline long write_outer_headers(struct __sk_buff *skb, struct flow *flow, const struct packet *packet)
{
	struct frame frame = flow->header;
	__u8 ecn = ecn_of(packet);

	frame.ip.tos = (frame.ip.tos & ~3) | (ecn == ECN_CE ? ECN_ECT0 : ecn);
	frame.ip.tot_len = bpf_htons(skb->len - ETH_HLEN);
	// Segmentation numbers the packets consecutively, and the receiver only merges such packets.
	frame.ip.id = bpf_htons(bpf_ntohs(frame.ip.id) + flow->next_id);
	flow->next_id += skb->gso_size ? (skb->len - ETH_HLEN - VXLAN_OVERHEAD - packet->size + 2 * skb->gso_size - 1) / skb->gso_size : 1;
	frame.ip.check = 0;
	frame.ip.check = ip_checksum(&frame.ip);
	frame.udp.len = bpf_htons(skb->len - ETH_HLEN - sizeof(struct iphdr));
	// RFC 7348, section 5. The inner checksum protects the payload.
	frame.udp.check = 0;
	return bpf_skb_store_bytes(skb, 0, &frame.ethernet, ETH_HLEN + VXLAN_OVERHEAD, 0);
}

// Translates addresses and ports, and decrements the TTL. `offset` is that of the IP header.
static __always_inline long rewrite(struct __sk_buff *skb, __u32 offset, const struct flow *flow, struct packet *packet)
{
	const struct tuple *to = &flow->translated;

	if (flow->is_translated) {
		bool is_udp = packet->tuple.protocol == IPPROTO_UDP;
		__u32 ports = offset + ip_header_length(packet), checksum = ports + (is_udp ? 6 : 16);
		__u64 flags = is_udp ? BPF_F_MARK_MANGLED_0 : 0;
		__s64 difference = bpf_csum_diff(packet->tuple.addresses, 32, (__be32 *)to->addresses, 32, 0);

		if (bpf_l4_csum_replace(skb, checksum, 0, difference, flags | BPF_F_PSEUDO_HDR) ||
		    bpf_l4_csum_replace(skb, checksum, packet->tuple.ports, to->ports, flags | 4) ||
		    bpf_skb_store_bytes(skb, ports, &to->ports, 4, 0))
			return -1;
	}

	if (packet->tuple.is_ipv6) {
		packet->ip.v6.hop_limit--;
		__builtin_memcpy(&packet->ip.v6.saddr, &to->addresses[0], 16);
		__builtin_memcpy(&packet->ip.v6.daddr, &to->addresses[4], 16);
		return bpf_skb_store_bytes(skb, offset, &packet->ip.v6, sizeof(struct ipv6hdr), BPF_F_RECOMPUTE_CSUM);
	}
	packet->ip.v4.ttl--;
	packet->ip.v4.saddr = to->addresses[0];
	packet->ip.v4.daddr = to->addresses[4];
	packet->ip.v4.check = 0;
	packet->ip.v4.check = ip_checksum(&packet->ip.v4);
	// A valid IPv4 header always has the same sum, so the sum of the whole packet needs no update.
	return bpf_skb_store_bytes(skb, offset, &packet->ip.v4, sizeof(struct iphdr), 0);
}

static __always_inline bool was_decrypted(struct __sk_buff *skb)
{
	struct bpf_xfrm_state association = {};

	return !bpf_skb_get_xfrm_state(skb, 0, &association, sizeof(association), 0);
}

// A datagram that IPsec decrypts in transport mode is not seen on the underlay, and the VXLAN link removes every trace of the
// decryption. Such a packet must not verify the flow for cleartext datagrams, which the kernel would reject.
static __always_inline void track_decapsulation(struct __sk_buff *skb, struct flow *flow, bool is_encapsulated, __u32 epoch)
{
	if (is_encapsulated)
		skb->tc_index = SEEN_ON_UNDERLAY;
	else if (skb->tc_index == SEEN_ON_UNDERLAY)
		skb->tc_index = 0;
	else
		flow->unseen_epoch = epoch;
}

static __always_inline bool is_ordinary(const struct packet *packet)
{
	return ttl_of(packet) > 1 && packet->has_checksum && (packet->tuple.protocol == IPPROTO_UDP || packet->tcp_flags & TCP_ACK);
}

SEC("classifier")
int svcnet_forward(struct __sk_buff *skb)
{
	struct state *state = only_element(&svcnet_state);
	struct packet packet;
	struct frame frame;
	struct flow *flow;
	struct cpu *cpu;
	bool is_encapsulated;
	__u64 now_ns, verified;
	__u32 epoch;

	if (!state || !may_have_flow(skb, state))
		return NEXT;
	now_ns = bpf_ktime_get_coarse_ns();
	if (now_ns >= state->expires_ns)
		return NEXT;
	if (!parse_frame(skb, state, skb->ifindex == state->underlay, &frame, &packet, &is_encapsulated))
		return NEXT;
	flow = bpf_map_lookup_elem(&svcnet_flows, &packet.tuple);
	cpu = only_element(&svcnet_cpu);
	if (!flow || !cpu)
		return NEXT;
	if (was_decrypted(skb))
		flow->uses_ipsec = true;
	if (flow->uses_ipsec || !enters_as_expected(skb, flow, &frame, is_encapsulated))
		return NEXT;

	epoch = *(volatile __u64 *)&state->epoch + (flow->is_self_test ? 0 : now_ns >> EPOCH_SHIFT);
	verified = *(volatile __u64 *)&flow->verified;
	cpu->epoch = epoch;
	if (flow->in_tunnel[0])
		track_decapsulation(skb, flow, is_encapsulated, epoch);
	if (packet.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST))
		flow->is_closing = true;
	if (flow->is_closing || !is_ordinary(&packet))
		return NEXT;
	if (verified >> 16 != scope_of(&packet, epoch, ttl_of(&packet) - 1) || packet.size > (verified & 0xffff)) {
		flow->candidate = fingerprint_of(&packet, epoch, ttl_of(&packet) - 1);
		cpu->expected = VERIFICATION_WINDOW;
		return NEXT;
	}
	if (is_encapsulated) {
		if (flow->unseen_epoch == epoch || !decapsulate(skb, flow, &frame, &packet))
			return NEXT;
		skb->tc_index = 0;
	}

	if (flow->exit == EXIT_ENCAPSULATED) {
		if (!make_room(skb))
			return NEXT;
		if (write_outer_headers(skb, flow, &packet) || rewrite(skb, ETH_HLEN + VXLAN_OVERHEAD, flow, &packet))
			return TC_ACT_SHOT;
	} else if (bpf_skb_store_bytes(skb, 0, &flow->header.ethernet, ETH_HLEN, 0) || rewrite(skb, ETH_HLEN, flow, &packet)) {
		return TC_ACT_SHOT;
	}
	__sync_fetch_and_add(&flow->packets, 1);
	__sync_fetch_and_add(&flow->bytes, skb->len);

	// bpf_redirect_peer skips the pod's receive queue, and so may overtake the packet that has verified the flow. TCP restores the
	// order, but UDP does not.
	if (flow->exit != EXIT_POD || packet.tuple.protocol == IPPROTO_UDP) {
		skb->priority = flow->priority;
		cpu->is_forwarding = true;
		return bpf_redirect(flow->out_link, 0);
	}
	// A pod addresses its frames to the bridge, so its link has classified them as meant for another host.
	bpf_skb_change_type(skb, PACKET_HOST);
	return bpf_redirect_peer(flow->out_link, 0);
}

// On a pod's link, svcnet_observe only verifies flows. Their packets have been counted on the bridge.
static __always_inline bool is_pod_link(const struct state *state, __u32 link)
{
	return link != state->bridge && link != state->underlay && link != state->vxlan;
}

static __always_inline bool same_tunnel(const struct frame *left, const struct frame *right)
{
	return left->ip.saddr == right->ip.saddr && left->ip.daddr == right->ip.daddr && left->ip.tos >> 2 == right->ip.tos >> 2 &&
	       left->ip.ttl == right->ip.ttl && left->ip.frag_off == right->ip.frag_off && same_macs(&left->inner, &right->inner);
}

// Returns whether the packet has a flow that leaves by the same path. Verifies that flow, unless the host has altered the packet.
static __always_inline bool verify(const struct __sk_buff *skb, const struct state *state, const struct observation *seen,
				   const struct packet *packet, __u32 epoch)
{
	struct tuple *key = bpf_map_lookup_elem(&svcnet_exits, &seen->tuple);
	struct flow *flow = key ? bpf_map_lookup_elem(&svcnet_flows, key) : NULL;
	__u64 scope, verified;

	if (!flow || seen->is_encapsulated != (flow->exit == EXIT_ENCAPSULATED) || !same_macs(&seen->header.ethernet, &flow->header.ethernet))
		return false;
	if (seen->is_encapsulated && !same_tunnel(&seen->header, &flow->header))
		return false;
	// The bridge's own rules may still drop a packet for a pod.
	if (seen->link != flow->out_link)
		return flow->exit == EXIT_POD && seen->link == state->bridge;
	if (flow->candidate != fingerprint_of(packet, epoch, ttl_of(packet)))
		return true;

	flow->priority = skb->priority;
	scope = scope_of(packet, epoch, ttl_of(packet));
	verified = flow->verified;
	if (verified >> 16 != scope || packet->size > (verified & 0xffff))
		flow->verified = scope << 16 | packet->size;
	return true;
}

// Whether the flow reaches the threshold with this packet, which happens at most once a second.
static __always_inline bool becomes_busy(const struct observation *seen, __u32 threshold)
{
	const __u32 *words = (const void *)&seen->tuple;
	// The hash includes the current interval of 2^30 ns. Flows that share a counter thus do so only for a second.
	__u64 hash = (bpf_ktime_get_coarse_ns() >> 30) << 32 | seen->link;
	struct counter *counter;
	__u32 index;

#pragma unroll
	for (unsigned int word = 0; word < sizeof(struct tuple) / 4; word++) {
		// The golden ratio, as in Fibonacci hashing.
		hash = (hash ^ words[word]) * 0x9e3779b97f4a7c15ULL;
		hash ^= hash >> 32;
	}
	index = (hash >> 32) % COUNTERS;
	counter = bpf_map_lookup_elem(&svcnet_counters, &index);
	if (!counter)
		return false;
	if (counter->hash != (__u32)hash)
		*counter = (struct counter){ .hash = hash };
	return ++counter->packets == threshold;
}

SEC("classifier")
int svcnet_observe(struct __sk_buff *skb)
{
	struct state *state = only_element(&svcnet_state);
	struct cpu *cpu = only_element(&svcnet_cpu);
	struct observation seen;
	struct packet packet;
	bool is_encapsulated, is_sampled;

	if (!state || !cpu)
		return NEXT;
	if (cpu->is_forwarding) {
		cpu->is_forwarding = false;
		return NEXT;
	}
	// Packets with a socket were not forwarded by the node, so they prove nothing. The cache would not repeat a mark.
	if (skb->sk || skb->mark)
		return NEXT;

	// A linear congruential generator (Numerical Recipes). A fixed stride could always miss one direction of a connection.
	cpu->random = cpu->random * 1664525 + 1013904223;
	is_sampled = !(cpu->random >> 24 & state->sampling_mask) && !is_pod_link(state, skb->ifindex);
	if (cpu->expected)
		cpu->expected--;
	else if (!is_sampled)
		return NEXT;

	// Encapsulation resets the incoming link, which distinguishes the overlay's datagrams from those of a pod.
	if (!parse_frame(skb, state, skb->ifindex == state->underlay && !skb->ingress_ifindex, &seen.header, &packet, &is_encapsulated))
		return NEXT;
	if (packet.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST))
		return NEXT;

	seen.tuple = packet.tuple;
	seen.link = skb->ifindex;
	seen.is_encapsulated = is_encapsulated;
	if (state->expires_ns && verify(skb, state, &seen, &packet, cpu->epoch))
		return NEXT;
	if (is_sampled && becomes_busy(&seen, state->threshold))
		bpf_ringbuf_output(&svcnet_events, &seen, sizeof(seen), 0);
	return NEXT;
}

char program_license[] SEC("license") = "Apache-2.0";
