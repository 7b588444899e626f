#!/bin/sh
# Fills the folder of a new machine, whose user is admin: prepare.sh FOLDER HOST_NAME
# A Mac has the stand-ins of tests/macos in FOLDER/mac already.
set -eu
system=$(dirname "$0")/system
cd "$1"
umask 022
chmod 755 .
mkdir -p home/admin/.ssh usr/local/bin etc/ssh etc/systemd/system journal power_supply
install -m 755 "$system"/* usr/local/bin
echo "$2" >etc/hostname
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
echo '127.0.0.1 localhost' >etc/hosts
# Nothing listens there, so other names fail at once.
echo 'nameserver 127.0.0.1' >etc/resolv.conf
cat >etc/passwd <<'END'
root:*:0:0::/root:/bin/sh
sshd:*:47711:65534::/run/sshd:/usr/sbin/nologin
admin:*:47710:47710::/home/admin:/bin/sh
END
printf 'root:*:0:\nadmin:*:47710:\n' >etc/group
if [ -d mac ]; then
    install -m 755 "$system"/../mac/* usr/local/bin
    mv usr/local/bin/hdiutil mac/usr/bin
    # The machine's own sudo gives real rights.
    rm usr/local/bin/systemctl usr/local/bin/journalctl mac/usr/bin/sudo
    install -d -o 47710 volumes
    sed -i '/^admin:/s|/bin/sh$|/bin/zsh|' etc/passwd
fi
ssh-keygen -q -t ed25519 -N '' -C '' -f etc/ssh/ssh_host_ed25519_key
ssh-keygen -q -t ed25519 -N '' -C '' -f home/admin/.ssh/id_ed25519
chown -R 47710:47710 home/admin
