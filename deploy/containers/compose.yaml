# This file runs three nodes on one machine so that you can try Holdfast. See docs/tutorial.md. The
# secret and the password in ./passwords are public, so the ports are bound to localhost only.
name: holdfast

x-environment: &environment
  HOLDFAST_PEERS: files1,files2,files3
  HOLDFAST_SECRET: ${HOLDFAST_SECRET:-a-public-secret-only-for-the-tutorial}
  # The tutorial's client tries each of the three ports. Other clients need one address that moves.
  HOLDFAST_FAILOVER_ADDRESSES: 0.0.0.0/0,::/0
  HOLDFAST_PASSWORDS: /etc/holdfast-passwords
  HOLDFAST_PREPARE: |
    set -e
    id alice >/dev/null 2>&1 || useradd --uid 1000 alice
    chown alice /srv/projects

x-node: &node
  image: ${HOLDFAST_IMAGE:-holdfast-samba}
  environment: *environment
  cap_drop: [ALL]
  cap_add:
    [CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, NET_BIND_SERVICE, NET_RAW, SETGID, SETUID, SYS_NICE, SYS_PTRACE]
  tmpfs: ["/run:mode=755"]
  # A stopping node needs this time to hand over its clients and release the storage.
  stop_grace_period: 190s

services:
  files1:
    <<: *node
    hostname: files1
    ports: ["127.0.0.1:4451:445"]
    volumes:
      - files1:/var/lib/holdfast
      - projects:/srv/projects
      - ./smb.conf:/etc/samba/smb.conf:ro,z
      - ./passwords:/etc/holdfast-passwords:ro,z
  files2:
    <<: *node
    hostname: files2
    ports: ["127.0.0.1:4452:445"]
    volumes:
      - files2:/var/lib/holdfast
      - projects:/srv/projects
      - ./smb.conf:/etc/samba/smb.conf:ro,z
      - ./passwords:/etc/holdfast-passwords:ro,z
  files3:
    <<: *node
    hostname: files3
    environment:
      <<: *environment
      HOLDFAST_UI: 0.0.0.0:8400
    ports: ["127.0.0.1:4453:445", "127.0.0.1:8400:8400"]
    volumes:
      - files3:/var/lib/holdfast
      - projects:/srv/projects
      - ./smb.conf:/etc/samba/smb.conf:ro,z
      - ./passwords:/etc/holdfast-passwords:ro,z

volumes:
  files1:
  files2:
  files3:
  projects:
