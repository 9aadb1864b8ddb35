// Reads and replaces files on this machine, so that nobody gets half of one.

import { createHash, randomBytes } from "node:crypto";
import { constants, write, type Stats } from "node:fs";
import * as fs from "node:fs/promises";
import { basename, dirname, join, resolve } from "node:path";
import { promisify } from "node:util";
import { errno, MeshError } from "./errors.js";
import { ignore } from "./time.js";
import { PIECE } from "./transfer.js";

/** The files of /proc and /sys state a size up to this one, which is not theirs. */
const PAGE = 4096;
/** The coarsest timestamps of a file system. */
const TIME_STEP = 2000;
const MAX_LINKS = 40;

/** Yields up to `size` bytes from the start, or without it all from the current position. */
async function* read(file: fs.FileHandle, size?: number): AsyncGenerator<Buffer> {
    for (let at = 0; at < (size ?? Infinity);) {
        const buffer = Buffer.allocUnsafe(Math.min(PIECE, (size ?? Infinity) - at));
        const { bytesRead } = await file.read(
            buffer,
            0,
            buffer.length,
            size === undefined ? null : at,
        );
        if (bytesRead === 0) return;
        at += bytesRead;
        yield buffer.subarray(0, bytesRead);
    }
}

/**
 * Yields the bytes of a file, and fails at their end unless they are one whole version of it. Of a
 * file that grows, it yields the bytes that were there when it was `opened`.
 */
export async function* readWhole(
    file: fs.FileHandle,
    opened: Stats,
    path: string,
    warn: (text: string) => void,
): AsyncGenerator<Buffer> {
    if (!opened.isFile() || opened.size <= PAGE) {
        yield* read(file);
        return;
    }
    const wasJustWritten = Date.now() - opened.mtimeMs < TIME_STEP;
    const [first, second] = [createHash("sha256"), createHash("sha256")];
    let size = 0;
    for await (const piece of read(file, opened.size)) {
        first.update(piece);
        size += piece.length;
        yield piece;
    }
    const after = await file.stat();
    const stamp = (it: Stats): string => `${it.size} ${it.mtimeMs} ${it.ctimeMs}`;
    if (stamp(after) === stamp(opened) && !wasJustWritten) return;
    // Appending or renaming does no harm, so the bytes decide.
    for await (const piece of read(file, opened.size)) second.update(piece);
    if (size < opened.size || first.digest("hex") !== second.digest("hex")) {
        const help = "nothing was stored: try again when nothing writes to the file";
        throw new MeshError("conflict", `${path} changed while it was read`, help);
    }
    if (after.size > size)
        warn(`${path} grew while it was read; its first ${size} bytes are stored`);
}

/** Follows the links of `path`, to a file that need not exist or to an open descriptor. */
async function follow(path: string): Promise<string | number> {
    const descriptors = await fs.realpath("/dev/fd").catch(ignore);
    for (let links = 0; links < MAX_LINKS; links++) {
        const folder = await fs.realpath(dirname(path));
        if (folder === descriptors && /^\d+$/.test(basename(path))) return Number(basename(path));
        const next = await fs.readlink(path).catch(ignore);
        if (!next) break;
        path = resolve(folder, next);
    }
    return path;
}

async function writeToDescriptor(descriptor: number, pieces: AsyncIterable<Buffer>): Promise<void> {
    for await (let piece of pieces) {
        while (piece.length > 0) {
            try {
                piece = piece.subarray((await promisify(write)(descriptor, piece)).bytesWritten);
            } catch (error) {
                if (errno(error) !== "EAGAIN") throw error;
                await new Promise((resolve) => setTimeout(resolve, 1));
            }
        }
    }
}

/** Writes into the file itself, which keeps its owner and its links. */
async function overwrite(path: string, part: fs.FileHandle, mode: number): Promise<void> {
    const target = await fs.open(path, constants.O_WRONLY);
    try {
        const [{ size: before }, { size }] = [await target.stat(), await part.stat()];
        try {
            // A full disk has to show before the old bytes are gone.
            for (let at = before; at < size;) {
                const zeros = Buffer.alloc(Math.min(PIECE, size - at));
                at += (await target.write(zeros, 0, zeros.length, at)).bytesWritten;
            }
        } catch (error) {
            await target.truncate(before);
            throw error;
        }
        await fs.writeFile(target, read(part, size));
        await target.truncate(size);
        await target.chmod(mode).catch(ignore);
        await target.sync();
    } finally {
        await target.close();
    }
}

/** Writes `pieces` to a new file, which takes the place of `given` when it is complete. */
export async function replace(
    given: string,
    pieces: AsyncIterable<Buffer>,
    executable: boolean,
): Promise<void> {
    // A final slash names a folder, which has to exist.
    await fs.stat(given.endsWith("/") ? given : dirname(given));
    const path = await follow(given);
    if (typeof path === "number") return writeToDescriptor(path, pieces);
    const old = await fs.stat(path).catch(ignore);
    // A device or a pipe must not be replaced.
    if (old && !old.isFile()) return fs.writeFile(path, pieces);
    if (old) await fs.access(path, constants.W_OK);
    const partPath = join(dirname(path), `.knhk-mesh-${randomBytes(8).toString("hex")}.part`);
    const part = await fs.open(partPath, "wx+", old ? (old.mode & 0o666) | 0o600 : 0o666);
    try {
        await fs.writeFile(part, pieces);
        await part.sync();
        const fresh = await part.stat();
        let mode = (old ?? fresh).mode & 0o777;
        if (executable) mode |= (mode & 0o444) >> 2;
        if (old && old.nlink > 1) return await overwrite(path, part, mode);
        try {
            if (old && (old.uid !== fresh.uid || old.gid !== fresh.gid))
                await part.chown(old.uid, old.gid);
            await part.chmod(mode).catch(ignore);
            await fs.rename(partPath, path);
        } catch (error) {
            // The owner is another user, or the file is a mount point, as a single file in a container is.
            if (!old || !["EPERM", "EINVAL", "EBUSY", "EXDEV"].includes(errno(error))) throw error;
            await overwrite(path, part, mode);
        }
    } finally {
        await part.close();
        await fs.rm(partPath, { force: true });
    }
}
