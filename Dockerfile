# One image serves every role: docker build -t rutile . && docker run -p 4000:4000 rutile
# The root password is generated and printed on first start, unless it is set:
#   docker run -e RUTILE_ROOT_PASSWORD=… -p 4000:4000 rutile
# By default, only the MySQL port is reachable from outside the container. For the console and the key-value ports, run
# `playground --data-dir /var/lib/rutile/data --host 0.0.0.0` with --certs or --insecure.
#
# `docker build` compiles Rutile. `make package` runs only the last stage, with an executable that is already built: it
# replaces the stage `build` by a directory, and BASE by a minimal Debian 12 from debootstrap.
ARG BASE=debian:bookworm-slim

FROM rust:1.100-bookworm AS build
RUN apt-get update \
 && apt-get install -y --no-install-recommends build-essential clang libclang-dev pkg-config python3 \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# The profile-guided build of `make dist`. Its training runs servers on the loopback interface.
ENV CARGO_TARGET_DIR=/target
RUN scripts/pgo-build.sh && install -D /target/dist/rutile /prefix/bin/rutile && strip --strip-debug /prefix/bin/rutile

FROM $BASE
# CA certificates for object storage, and curl for health checks.
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates curl \
 && rm -rf /var/lib/apt/lists/*
RUN groupadd --system --gid 999 rutile \
 && useradd --system --uid 999 --gid 999 --create-home --home-dir /var/lib/rutile rutile
COPY --from=build /prefix/ /usr/local/
# Kubernetes can tell that the user is not root only if it is a number.
USER 999:999
WORKDIR /var/lib/rutile
VOLUME /var/lib/rutile
# MySQL protocol, HTTP status, placement driver (clients, members), store (gRPC, HTTP status).
EXPOSE 4000 10780 2379 2380 20160 20180
STOPSIGNAL SIGTERM
# The spill files of `rutile sql` and the playground of `rutile backup verify` go to the volume. A killed process can
# leave files behind, so each start removes them.
ENV TMPDIR=/var/lib/rutile/tmp PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
ENTRYPOINT ["sh", "-c", "rm -rf /var/lib/rutile/tmp; mkdir -p /var/lib/rutile/tmp; exec rutile \"$@\"", "rutile"]
CMD ["playground", "--sql-host", "0.0.0.0", "--data-dir", "/var/lib/rutile/data"]
