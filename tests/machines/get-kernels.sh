#!/bin/bash
# Unpacks Debian's cloud kernels without installing them. Usage: get-kernels.sh DIRECTORY
#
# DIRECTORY/RELEASE gets `vmlinuz` and `modules/`, unless it exists. Releases are named by their role, so the kernels advance with
# Debian. Delete a directory to get the current one.
set -euo pipefail
mkdir -p "${1:?usage: get-kernels.sh DIRECTORY}"
kernels=$(realpath "$1")
exec 9> "$kernels/lock" && flock 9
scratch=$kernels/scratch
apt=(-o "Dir::Etc::SourceList=$scratch/sources.list" -o "Dir::Etc::SourceParts=$scratch/empty" -o "Dir::State::Lists=$scratch/lists"
  -o "Dir::Cache=$scratch" -o Dir::State::status=/dev/null -o APT::Sandbox::User=root -o Acquire::Languages=none -o Acquire::Retries=3)

for release in oldoldstable oldstable stable unstable; do
  [ ! -d "$kernels/$release" ] || continue
  rm -rf "$scratch" && mkdir -p "$scratch"/{empty,lists/partial,kernel/modules} && cd "$scratch"
  echo "deb [arch=amd64 target=Packages signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian $release main" > sources.list
  apt-get "${apt[@]}" -qq --error-on=any update
  # Recent kernels are split into several packages.
  packages=$(apt-cache "${apt[@]}" depends --recurse --important linux-image-cloud-amd64 | grep '^linux-.*[0-9].*-cloud-amd64$')
  apt-get "${apt[@]}" -qq download $packages
  for package in ./*.deb; do dpkg -x "$package" root; done
  find root -type f -name 'vmlinuz*' -exec cp {} kernel/vmlinuz \;
  find root -type f -name '*.ko*' -exec mv -t kernel/modules {} +
  [ -s kernel/vmlinuz ]
  mv kernel "$kernels/$release"
done
rm -rf "$scratch"
