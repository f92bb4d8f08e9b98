# The Debian and the RPM package. `release/make` sets the variables and calls nfpm in the directory of the archive.
name: cored
arch: ${ARCH}
version: ${VERSION}
section: database
maintainer: The cored authors <cored@localhost>
description: |
  Distributed key-value store that speaks the etcd v3 API.
  The service is not started automatically, because its first startup determines which cluster the member joins:
  change /etc/cored/cored.env, then run systemctl enable --now cored.
license: Apache-2.0
contents:
  - { src: cored, dst: /usr/bin/cored }
  - { src: coredctl, dst: /usr/bin/coredctl }
  - { src: cored-loadgen, dst: /usr/bin/cored-loadgen }
  - { src: share/man, dst: /usr/share/man, type: tree }
  - { src: share/bash-completion, dst: /usr/share/bash-completion, type: tree }
  - { src: share/zsh/site-functions, dst: /usr/share/zsh/vendor-completions, type: tree, packager: deb }
  - { src: share/zsh/site-functions, dst: /usr/share/zsh/site-functions, type: tree, packager: rpm }
  - { src: share/fish, dst: /usr/share/fish, type: tree }
  - { src: ../cored.service, dst: /usr/lib/systemd/system/cored.service }
  - src: ../cored.env
    dst: /etc/cored/cored.env
    type: config|noreplace
    file_info: { mode: 0640 }
  - { src: LICENSE, dst: /usr/share/doc/cored/copyright }
  - { src: LICENSES.txt, dst: /usr/share/doc/cored/LICENSES.txt }
  - { src: CHANGELOG.md, dst: /usr/share/doc/cored/CHANGELOG.md }
scripts:
  postinstall: ../after-install
  preremove: ../before-remove
rpm:
  # The default would leak the build machine's name.
  buildhost: localhost
