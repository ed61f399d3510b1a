// Everything else is the default, including compression, which buffers a response unless it has `no-transform`.
export default {
  rewrites: async () => [{ source: "/:path*", destination: `${process.env.BACKEND_URL}/:path*` }],
};
