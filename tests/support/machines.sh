#!/usr/bin/env bash
# Simulate machines on one host, each with its own address, disk and processes. Needs Linux, root, iproute2, util-linux.
#
#   machines.sh up 3              machines 1 … 3, at 10.99.0.1 … 10.99.0.3, on an isolated network
#   machines.sh run 2 CMD…        run CMD on machine 2 and wait for it
#   machines.sh off 2             power off: peers are not notified, and the disk is kept
#   machines.sh on 2 [ADDRESS]    power on, with the same disk; ADDRESS (10.99.0.N) gives it a new address
#   machines.sh cut 2             disconnect it from the network; `heal 2` reconnects it
#   machines.sh slow 2 MS PERCENT delay and lose packets in both directions of its link. Needs vde-switch and vde-wirefilter
#   machines.sh down              stop all machines and remove their disks
#
# Each machine's disk is at $MACHINES/disk, the same path on every machine. The rest of the file system is shared.
set -euo pipefail
: "${MACHINES:?name a directory on a disk}"
ns=m-$(printf %08x "$(printf %s "$MACHINES" | cksum | cut -d ' ' -f 1)")

first() { cat "$MACHINES/pid-$1" 2>/dev/null || { echo "machine $1 is off" >&2; exit 1; }; }  # its first process
inside() { # K CMD…
  local k=$1; shift
  exec nsenter -t "$(first "$k")" -m -p -u -n env HOME="$MACHINES/disk/home" sh -c 'cd "$MACHINES/disk" && exec "$@"' sh "$@"
}
on() { # K [ADDRESS]
  local k=$1 address=${2:-10.99.0.$1}
  [ -e "$MACHINES/pid-$k" ] && { echo "machine $k is on" >&2; exit 1; }
  ip netns add "$ns-$k"
  ip link add "$ns-c$k" netns "$ns-net" type veth peer name eth0 netns "$ns-$k"
  ip -n "$ns-net" link set "$ns-c$k" master net up
  ip -n "$ns-$k" link set lo up
  ip -n "$ns-$k" addr add "$address/24" dev eth0
  ip -n "$ns-$k" link set eth0 up
  ip -n "$ns-$k" route add default via 10.99.0.254  # a dummy gateway, because some programs need a default route
  mkdir -p "$MACHINES/disks/$k/home" "$MACHINES/disk"
  ip netns exec "$ns-$k" setsid unshare -m -p -u --fork --mount-proc --kill-child bash -c "
    mount --make-rprivate / && mount --bind '$MACHINES/disks/$k' '$MACHINES/disk'
    hostname machine-$k; echo on >'$MACHINES/disk/.on'; while :; do sleep 3600 & wait; done" </dev/null >>"$MACHINES/log-$k" 2>&1 &
  local outer=$! first
  for _ in $(seq 600); do
    first=$(pgrep -P "$outer" | head -1 || true)
    if [ -n "$first" ] && [ -e "$MACHINES/disks/$k/.on" ]; then
      rm "$MACHINES/disks/$k/.on"; echo "$first" >"$MACHINES/pid-$k"; return
    fi
    sleep 0.1
  done
  echo "machine $k did not start: see $MACHINES/log-$k" >&2; exit 1
}
off() { # K
  ip -n "$ns-net" link set "$ns-c$1" down  # disconnect first, so that peers see no connection close
  kill -9 "$(first "$1")"; rm -f "$MACHINES/pid-$1"
  for _ in $(seq 600); do [ -z "$(ip netns pids "$ns-$1")" ] && break; sleep 0.1; done
  ip netns del "$ns-$1"; ip -n "$ns-net" link del "$ns-c$1" 2>/dev/null || true
}
slow() { # K MS PERCENT. Not every kernel has netem, so the packets pass through a program between two tap devices.
  local k=$1 net=(ip netns exec "$ns-net") tap
  "${net[@]}" ip link add "slow$k" type bridge
  for tap in "a$k" "b$k"; do "${net[@]}" ip tuntap add "$tap" mode tap; done
  "${net[@]}" ip link set "a$k" master "slow$k" up
  "${net[@]}" ip link set "b$k" master net up
  "${net[@]}" ip link set "slow$k" up
  "${net[@]}" vde_switch --daemon --hub --tap "a$k" --sock "$MACHINES/hub-$k"
  "${net[@]}" setsid -f sh -c "sleep infinity | wirefilter -v $MACHINES/hub-$k:tap://b$k -d $2 -l $3"
  "${net[@]}" ip link set "$ns-c$k" master "slow$k"
}
case ${1:-} in
  up) mkdir -p "$MACHINES"
      ip netns add "$ns-net"; ip -n "$ns-net" link add net type bridge; ip -n "$ns-net" link set net up
      for k in $(seq "$2"); do on "$k"; done ;;
  run) shift; inside "$@" ;;
  on) on "$2" "${3:-}" ;;
  off) off "$2" ;;
  cut) ip -n "$ns-net" link set "$ns-c$2" down ;;
  heal) ip -n "$ns-net" link set "$ns-c$2" up ;;
  slow) slow "$2" "$3" "$4" </dev/null >>"$MACHINES/log-slow" 2>&1 ;;
  down) for p in "$MACHINES"/pid-*; do [ -e "$p" ] && off "${p##*-}"; done
        ip netns pids "$ns-net" 2>/dev/null | xargs -r kill -9 || true
        ip netns del "$ns-net" 2>/dev/null || true; rm -rf "${MACHINES:?}" ;;
  *) sed -n '2,12p' "$0"; exit 2 ;;
esac
