// `node --import raftlet/register --test`: a test that imports the project's main file gets it bundled as `raftlet-build` bundles it, with
// the same variants of its packages, and its top level runs with the globals of the cluster.
import { register } from 'node:module';

process.setSourceMapsEnabled(true);
register('./node-loader.js', import.meta.url);
