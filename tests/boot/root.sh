#!/usr/bin/env bash
# Builds the Debian system that TestBoot boots, unless it is there, and prints its directory: root.img and vmlinuz.
# Needs root. The mirror is DEBIAN_MIRROR, or else the one from which this machine's apt takes Debian.
# shellcheck disable=SC2016  # apt and mmdebstrap expand these.
set -euo pipefail
cd "$(dirname "$0")/../.."
cache=$(realpath -m "${CARGO_TARGET_DIR:-target}/boot")
out=$cache/$(cat tests/boot/{root.sh,test-shell.service} | sha256sum | cut -c -16)
echo "$out"
[ ! -d "$out" ] || exit 0
exec >&2

mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)}
: "${mirror:?apt knows no mirror of Debian: run apt-get update, or set DEBIAN_MIRROR}"
mkdir -p "$cache"
work=$(mktemp -d -p "$cache")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root
apt-config dump Acquire::http Acquire::https >"$work/apt.conf"

# Two packages are only downloaded: a test installs etcd's, and the kernel's would build an initrd. It needs none, since
# it has NVMe and ext4 built in.
mmdebstrap --variant=apt --architectures=amd64 --aptopt="$work/apt.conf" --dpkgopt=force-unsafe-io \
  --include=systemd-sysv,dbus,kmod,iproute2,curl,openssl,age,socat,containerd,docker.io,etcd-client \
  --customize-hook='cd "$1/opt" && export APT_CONFIG="$MMDEBSTRAP_APT_CONFIG" && apt-get download etcd-server \
    $(apt-cache depends linux-image-cloud-amd64 | sed -n "s/.*Depends: //p")' \
  bookworm "$root" "deb $mirror bookworm main"
dpkg-deb -x "$root"/opt/linux-image-*.deb "$work/kernel"
mv "$work/kernel/lib/modules" "$root/usr/lib/"
chroot "$root" depmod "$(ls "$root/usr/lib/modules")"
rm "$root"/opt/linux-image-*.deb "$root"/etc/{hostname,resolv.conf,apt/sources.list,{apt/apt.conf.d,dpkg/dpkg.cfg.d}/99mmdebstrap}

echo '127.0.0.1 localhost' >"$root/etc/hosts"
echo 'APT::Get::Assume-Yes "true";' >"$root/etc/apt/apt.conf.d/yes"
cp tests/boot/test-shell.service "$root/etc/systemd/system/"
chroot "$root" systemctl enable test-shell
# Each service costs seconds under emulation.
chroot "$root" systemctl disable containerd docker docker.socket
chroot "$root" systemctl mask getty.target timers.target e2scrub_reap

mkdir "$work/out"
mv "$work"/kernel/boot/vmlinuz-* "$work/out/vmlinuz"
mkfs.ext4 -q -E lazy_itable_init=0 -d "$root" "$work/out/root.img" 3G
mv -T "$work/out" "$out"
