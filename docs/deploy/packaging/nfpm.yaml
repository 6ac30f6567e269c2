# Read by ./build, in a directory with the files of the package below `root`.
name: prismesh
version: ${VERSION}
release: ${RELEASE}
arch: ${ARCH}
section: net
priority: optional
maintainer: ${MAINTAINER}
homepage: ${SOURCE}
license: Apache-2.0
description: |-
  Node-local proxy for the Kubernetes API
  prismesh listens on localhost and forwards connections to a healthy
  kube-apiserver near the node. It finds the apiservers by gossip, so nodes
  keep working when the load balancer of the control plane fails.
depends: [systemd]
umask: 0o022
contents:
  - {src: root/prismesh, dst: /usr/bin/prismesh}
  - {dst: /etc/prismesh, type: dir, file_info: {mode: 0755}}
  - {src: root/systemd/prismesh*, dst: /lib/systemd/system/, packager: deb}
  - {src: root/systemd/prismesh*, dst: /usr/lib/systemd/system/, packager: rpm}
  - {src: root/systemd/sysusers.conf, dst: /usr/lib/sysusers.d/prismesh.conf}
  - {src: root/bash, dst: /usr/share/bash-completion/completions/prismesh}
  - {src: root/fish, dst: /usr/share/fish/vendor_completions.d/prismesh.fish}
  - {src: root/zsh, dst: /usr/share/zsh/vendor-completions/_prismesh, packager: deb}
  - {src: root/zsh, dst: /usr/share/zsh/site-functions/_prismesh, packager: rpm}
  - {src: root/man/*.1.gz, dst: /usr/share/man/man1/}
  - {src: root/man/prismesh-config.5.gz, dst: /usr/share/man/man5/prismesh-config.5.gz}
  - {src: root/doc, dst: /usr/share/doc/prismesh, type: tree}
  - {src: root/copyright, dst: /usr/share/doc/prismesh/copyright, packager: deb}
  - {src: root/changelog.Debian.gz, dst: /usr/share/doc/prismesh/changelog.Debian.gz, packager: deb}
  - {src: root/lintian-overrides, dst: /usr/share/lintian/overrides/prismesh, packager: deb}
  - {src: root/LICENSE, dst: /usr/share/licenses/prismesh/LICENSE, type: license, packager: rpm}
scripts:
  postinstall: root/postinstall
  preremove: root/preremove
  postremove: root/postremove
rpm:
  buildhost: localhost
  scripts:
    posttrans: root/posttrans
