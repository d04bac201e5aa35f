"""Sends Ethernet frames past the rules of its own namespace. Arguments: `packet` or `xdp`, then LINK=HEX for each."""
import ctypes, mmap, os, socket, struct, sys

SOL_PACKET, QDISC_BYPASS = 263, 20
AF_XDP, SOL_XDP, XDP_COPY = 44, 283, 2
MMAP_OFFSETS, TX_RING, UMEM_REG, FILL_RING, COMPLETION_RING = 1, 3, 4, 5, 6
SLOTS, SLOT, TX_OFFSET = 64, 2048, 0x80000000


def packet(link, frames):
    sender = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    sender.setsockopt(SOL_PACKET, QDISC_BYPASS, 1)
    for frame in frames:
        sender.sendto(frame, (link, 0))


def xdp(link, frames):
    try:
        sender = socket.socket(AF_XDP, socket.SOCK_RAW)
    except OSError as error:
        print(f"UNTESTED: frames from AF_XDP ({error})")
        return packet(link, frames)
    memory = mmap.mmap(-1, SLOTS * SLOT)
    start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    sender.setsockopt(SOL_XDP, UMEM_REG, struct.pack("QQII", start, len(memory), SLOT, 0))
    for ring in TX_RING, FILL_RING, COMPLETION_RING:
        sender.setsockopt(SOL_XDP, ring, SLOTS)
    producer, _, entries = struct.unpack_from("3Q", sender.getsockopt(SOL_XDP, MMAP_OFFSETS, 128), 32)
    ring = mmap.mmap(sender.fileno(), entries + SLOTS * 16, offset=TX_OFFSET)
    address = struct.pack("HHIII", AF_XDP, XDP_COPY, socket.if_nametoindex(link), 0, 0)
    if ctypes.CDLL(None, use_errno=True).bind(sender.fileno(), address, len(address)):
        raise OSError(ctypes.get_errno(), f"bind to {link}")
    for slot, frame in enumerate(frames):
        memory[slot * SLOT : slot * SLOT + len(frame)] = frame
        struct.pack_into("QII", ring, entries + slot * 16, slot * SLOT, len(frame), 0)
        struct.pack_into("I", ring, producer, slot + 1)
        sender.send(b"", socket.MSG_DONTWAIT)


# On one CPU, the kernel keeps the order of the frames.
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
by_link = {}
for link, frame in (argument.split("=") for argument in sys.argv[2:]):
    by_link.setdefault(link, []).append(bytes.fromhex(frame))
for link, frames in by_link.items():
    {"packet": packet, "xdp": xdp}[sys.argv[1]](link, frames)
