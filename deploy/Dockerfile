# The image from source, on a machine that has only Docker. Releases get theirs from deploy/packages/image.
#   docker build -f deploy/Dockerfile -t isthmus:0.4.0 .
# The sidecar's profile is used only if it was recorded with this compiler.
FROM rust:1.95.0-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --locked --profile dist -p isthmus -p isthmus-wasm \
    && deploy/packages/sidecar

FROM debian:bookworm-slim
# nft redirects the connections of pods with a sidecar.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates nftables \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /source/target/dist/isthmus /source/target/dist/isthmus-proxy /source/target/dist/isthmus-wasm /usr/local/bin/
USER 1337:1337
ENTRYPOINT ["/usr/local/bin/isthmus"]
