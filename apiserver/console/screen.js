// A terminal's screen: what programs send, as cells. It follows xterm as far as vim, htop, less and shells go; what it does not know it passes over.
// It is 5 kB compressed, and xterm.js 6 is 121 kB.

/** @typedef {{ fg: number | string, bg: number | string, bold: boolean, dim: boolean, italic: boolean, underline: boolean, inverse: boolean, hidden: boolean, strike: boolean }} Style */
/** @typedef {{ text: string, style: Style }} Cell */

/** @type {Style} */
const PLAIN = Object.freeze({ fg: -1, bg: -1, bold: false, dim: false, italic: false, underline: false, inverse: false, hidden: false, strike: false });
const LINES = "`abcdefghijklmnopqrstuvwxyz{|}~";
const DRAWN = "◆▒␉␌␍␊°±␤␋┘┐┌└┼⎺⎻─⎼⎽├┤┴┬│≤≥π≠£·";
const MOST_PARAMETERS = 32;
/** Lines that went up and can be scrolled back to. */
const HISTORY = 5000;

/** How many cells a character takes. @param {number} code */
function width(code) {
  if (code < 0x300) return 1;
  if ((code >= 0x300 && code <= 0x36f) || (code >= 0x200b && code <= 0x200f) || (code >= 0xfe00 && code <= 0xfe0f)) return 0;
  const isWide =
    (code >= 0x1100 && code <= 0x115f) ||
    (code >= 0x2e80 && code <= 0xa4cf) ||
    (code >= 0xac00 && code <= 0xd7a3) ||
    (code >= 0xf900 && code <= 0xfaff) ||
    (code >= 0xfe30 && code <= 0xfe6f) ||
    (code >= 0xff00 && code <= 0xff60) ||
    (code >= 0xffe0 && code <= 0xffe6) ||
    (code >= 0x1f300 && code <= 0x1faff) ||
    (code >= 0x20000 && code <= 0x3fffd);
  return isWide ? 2 : 1;
}

export class Screen {
  /** What is printed next looks like this. @type {Style} */
  style = PLAIN;
  /** @type {Cell[][]} */
  lines = [];
  /** The screen that a full-screen program covers. @type {Cell[][] | null} */
  other = null;
  /** Lines that went up. @type {Cell[][]} */
  history = [];
  x = 0;
  y = 0;
  /** The region that scrolls. */
  top = 0;
  bottom = 0;
  saved = { x: 0, y: 0, style: PLAIN, isOrigin: false, charsets: ["B", "B"], charset: 0 };
  isOrigin = false;
  wraps = true;
  inserts = false;
  /** A full line is left only when something follows. */
  isAtEdge = false;
  isVisible = true;
  hasApplicationKeys = false;
  hasBrackets = false;
  charsets = ["B", "B"];
  charset = 0;
  last = " ";
  /** @type {Set<number>} */
  stops = new Set();

  /**
   * @param {number} rows
   * @param {number} columns
   * @param {(text: string) => void} reply what a program asked for
   */
  constructor(rows, columns, reply) {
    this.rows = rows;
    this.columns = columns;
    this.reply = reply;
    this.decoder = new TextDecoder();
    /** What is being read: text, or a sequence up to here. */
    this.state = "text";
    this.sequence = "";
    this.title = "";
    this.reset();
  }

  reset() {
    this.style = PLAIN;
    this.lines = this.blank(this.rows);
    this.other = null;
    this.x = 0;
    this.y = 0;
    this.top = 0;
    this.bottom = this.rows - 1;
    this.saved = { x: 0, y: 0, style: PLAIN, isOrigin: false, charsets: ["B", "B"], charset: 0 };
    this.isOrigin = false;
    this.wraps = true;
    this.inserts = false;
    this.isAtEdge = false;
    this.isVisible = true;
    this.hasApplicationKeys = false;
    this.hasBrackets = false;
    this.charsets = ["B", "B"];
    this.charset = 0;
    this.last = " ";
    this.stops = new Set();
    for (let at = 8; at < 1000; at += 8) this.stops.add(at);
  }

  /** @param {number} count */
  blank(count) {
    return Array.from({ length: count }, () => this.line());
  }

  /** @returns {Cell[]} */
  line() {
    const style = this.style.bg === -1 ? PLAIN : { ...PLAIN, bg: this.style.bg };
    return Array.from({ length: this.columns }, () => ({ text: " ", style }));
  }

  /** @param {number} rows @param {number} columns */
  resize(rows, columns) {
    const fit = (/** @type {Cell[][]} */ lines, /** @type {boolean} */ isMain) => {
      for (const line of lines) {
        while (line.length < columns) line.push({ text: " ", style: PLAIN });
        line.length = columns;
      }
      while (lines.length > rows) {
        // The lines below the cursor are empty mostly; then those above go up.
        if (this.y < lines.length - 1 && isMain) lines.pop();
        else {
          const gone = lines.shift();
          if (gone && isMain && !this.other) this.history.push(gone);
          if (isMain) this.y -= 1;
        }
      }
      while (lines.length < rows) lines.push(Array.from({ length: columns }, () => ({ text: " ", style: PLAIN })));
    };
    this.columns = columns;
    fit(this.lines, true);
    if (this.other) fit(this.other, false);
    this.rows = rows;
    this.top = 0;
    this.bottom = rows - 1;
    this.x = Math.min(this.x, columns - 1);
    this.y = Math.max(0, Math.min(this.y, rows - 1));
    this.isAtEdge = false;
  }

  /** @param {Uint8Array} bytes */
  write(bytes) {
    for (const character of this.decoder.decode(bytes, { stream: true })) this.take(character);
  }

  /** @param {string} character */
  take(character) {
    const code = /** @type {number} */ (character.codePointAt(0));
    if (this.state === "string") {
      // A title or the like: ends with BEL or ESC \.
      if (code === 7 || code === 0x9c) this.endString();
      else if (code === 27) this.state = "string-escape";
      else if (this.sequence.length < 4096) this.sequence += character;
      return;
    }
    if (this.state === "string-escape") {
      this.endString();
      if (character !== "\\") { this.take("\u001b"); this.take(character); }
      return;
    }
    if (code < 32 || code === 127) return this.control(code);
    if (this.state === "text") return this.print(character, code);
    if (this.state === "escape") return this.escape(character);
    if (this.state === "charset") {
      this.charsets[this.sequence === "(" ? 0 : 1] = character;
      this.state = "text";
      return;
    }
    if (this.state === "skip") {
      this.state = "text";
      return;
    }
    if (code >= 0x40 && code <= 0x7e) {
      this.state = "text";
      this.command(this.sequence, character);
    } else if (this.sequence.length < 256) {
      this.sequence += character;
    }
  }

  endString() {
    const match = /^[02];(.*)$/s.exec(this.sequence);
    if (match) this.title = match[1];
    this.state = "text";
  }

  /** @param {number} code */
  control(code) {
    switch (code) {
      case 8:
        this.x = Math.max(0, this.x - 1);
        this.isAtEdge = false;
        break;
      case 9: {
        let next = this.x + 1;
        while (next < this.columns - 1 && !this.stops.has(next)) next += 1;
        this.x = Math.min(next, this.columns - 1);
        break;
      }
      case 10:
      case 11:
      case 12:
        this.down();
        break;
      case 13:
        this.x = 0;
        this.isAtEdge = false;
        break;
      case 14:
        this.charset = 1;
        break;
      case 15:
        this.charset = 0;
        break;
      case 24:
      case 26:
        this.state = "text";
        break;
      case 27:
        this.state = "escape";
        this.sequence = "";
        break;
    }
  }

  /** @param {string} character @param {number} code */
  print(character, code) {
    const room = width(code);
    if (room === 0) {
      const before = this.lines[this.y][Math.max(0, this.isAtEdge ? this.x : this.x - 1)];
      if (before.text.length < 16) before.text += character;
      return;
    }
    if (this.charsets[this.charset] === "0") {
      const at = LINES.indexOf(character);
      if (at >= 0) character = [...DRAWN][at] ?? character;
    }
    if (this.isAtEdge && this.wraps) {
      this.x = 0;
      this.down();
    }
    this.isAtEdge = false;
    if (room === 2 && this.x === this.columns - 1) {
      if (!this.wraps) return;
      this.x = 0;
      this.down();
    }
    const line = this.lines[this.y];
    if (this.inserts) {
      line.splice(this.x, 0, ...Array.from({ length: room }, () => ({ text: " ", style: PLAIN })));
      line.length = this.columns;
    }
    line[this.x] = { text: character, style: this.style };
    if (room === 2) line[this.x + 1] = { text: "", style: this.style };
    this.last = character;
    if (this.x + room >= this.columns) {
      this.x = this.columns - 1;
      this.isAtEdge = true;
    } else {
      this.x += room;
    }
  }

  down() {
    this.isAtEdge = false;
    if (this.y === this.bottom) this.scroll(1);
    else if (this.y < this.rows - 1) this.y += 1;
  }

  up() {
    this.isAtEdge = false;
    if (this.y === this.top) this.scroll(-1);
    else if (this.y > 0) this.y -= 1;
  }

  /** Moves the region's lines up, or down if negative. @param {number} count @param {number} [from] */
  scroll(count, from = this.top) {
    const size = this.bottom - from + 1;
    const times = Math.min(Math.abs(count), size);
    for (let at = 0; at < times; at += 1) {
      if (count > 0) {
        const [gone] = this.lines.splice(from, 1);
        if (from === 0 && this.top === 0 && !this.other) {
          this.history.push(gone);
          if (this.history.length > HISTORY) this.history.splice(0, HISTORY / 10);
        }
        this.lines.splice(this.bottom, 0, this.line());
      } else {
        this.lines.splice(this.bottom, 1);
        this.lines.splice(from, 0, this.line());
      }
    }
  }

  /** @param {string} character */
  escape(character) {
    this.state = "text";
    switch (character) {
      case "[":
        this.state = "command";
        this.sequence = "";
        break;
      case "]":
      case "P":
      case "_":
      case "^":
      case "X":
        this.state = "string";
        this.sequence = "";
        break;
      case "(":
      case ")":
        this.state = "charset";
        this.sequence = character;
        break;
      case "*":
      case "+":
      case "#":
      case " ":
      case "%":
        this.state = "skip";
        break;
      case "7":
        this.save();
        break;
      case "8":
        this.restore();
        break;
      case "D":
        this.down();
        break;
      case "E":
        this.x = 0;
        this.down();
        break;
      case "M":
        this.up();
        break;
      case "H":
        this.stops.add(this.x);
        break;
      case "c":
        this.reset();
        break;
    }
  }

  save() {
    const { x, y, style, isOrigin, charset } = this;
    this.saved = { x, y, style, isOrigin, charset, charsets: [...this.charsets] };
  }

  restore() {
    const { x, y, style, isOrigin, charset, charsets } = this.saved;
    Object.assign(this, { x: Math.min(x, this.columns - 1), y: Math.min(y, this.rows - 1), style, isOrigin, charset, charsets: [...charsets], isAtEdge: false });
  }

  /** @param {number} y @param {number} x */
  move(y, x) {
    const first = this.isOrigin ? this.top : 0;
    const last = this.isOrigin ? this.bottom : this.rows - 1;
    this.y = Math.max(first, Math.min(last, y + first));
    this.x = Math.max(0, Math.min(this.columns - 1, x));
    this.isAtEdge = false;
  }

  /** @param {string} sequence @param {string} final */
  command(sequence, final) {
    const [, mark, rest, between] = /** @type {RegExpExecArray} */ (/^([<=>?]?)([\d;:]*)(.*)$/s.exec(sequence));
    const numbers = rest.split(";").slice(0, MOST_PARAMETERS).map((text) => Number.parseInt(text, 10) || 0);
    const count = Math.min(Math.max(1, numbers[0]), 10000);
    if (mark === "?") {
      if (final === "h" || final === "l") for (const mode of numbers) this.mode(mode, final === "h");
      return;
    }
    if (mark === ">" && final === "c") return this.reply("\u001b[>0;10;1c");
    if (mark || (between && !(between === "!" && final === "p"))) return;
    const line = this.lines[this.y];
    switch (final) {
      case "A":
        this.y = Math.max(this.y >= this.top ? this.top : 0, this.y - count);
        this.isAtEdge = false;
        break;
      case "B":
      case "e":
        this.y = Math.min(this.y <= this.bottom ? this.bottom : this.rows - 1, this.y + count);
        this.isAtEdge = false;
        break;
      case "C":
      case "a":
        this.x = Math.min(this.columns - 1, this.x + count);
        this.isAtEdge = false;
        break;
      case "D":
        this.x = Math.max(0, this.x - count);
        this.isAtEdge = false;
        break;
      case "E":
        this.move(Math.min(this.rows - 1, this.y + count), 0);
        break;
      case "F":
        this.move(Math.max(0, this.y - count), 0);
        break;
      case "G":
      case "`":
        this.x = Math.min(this.columns - 1, count - 1);
        this.isAtEdge = false;
        break;
      case "H":
      case "f":
        this.move(Math.max(1, numbers[0]) - 1, Math.max(1, numbers[1] ?? 1) - 1);
        break;
      case "d":
        this.move(count - 1, this.x);
        break;
      case "J":
        this.eraseScreen(numbers[0]);
        break;
      case "K":
        this.eraseLine(this.y, numbers[0]);
        break;
      case "L":
        if (this.y >= this.top && this.y <= this.bottom) this.scroll(-count, this.y);
        break;
      case "M":
        if (this.y >= this.top && this.y <= this.bottom) {
          for (let at = 0; at < Math.min(count, this.bottom - this.y + 1); at += 1) {
            this.lines.splice(this.y, 1);
            this.lines.splice(this.bottom, 0, this.line());
          }
        }
        break;
      case "@":
        line.splice(this.x, 0, ...this.line().slice(0, count));
        line.length = this.columns;
        break;
      case "P":
        line.splice(this.x, count);
        line.push(...this.line().slice(0, this.columns - line.length));
        break;
      case "X":
        for (let at = this.x; at < Math.min(this.columns, this.x + count); at += 1) line[at] = this.line()[0];
        break;
      case "S":
        this.scroll(count);
        break;
      case "T":
        this.scroll(-count);
        break;
      case "b":
        for (let at = 0; at < Math.min(count, this.columns * this.rows); at += 1) this.print(this.last, /** @type {number} */ (this.last.codePointAt(0)));
        break;
      case "c":
        this.reply("\u001b[?62;22c");
        break;
      case "n":
        if (numbers[0] === 5) this.reply("\u001b[0n");
        if (numbers[0] === 6) this.reply(`\u001b[${this.y + 1};${this.x + 1}R`);
        break;
      case "m":
        this.paint(rest.includes(":") ? rest.replaceAll("::", ":").split(/[;:]/).map(Number) : numbers);
        break;
      case "r": {
        const top = Math.max(1, numbers[0]) - 1;
        const bottom = Math.min(this.rows, numbers[1] || this.rows) - 1;
        if (top < bottom) {
          this.top = top;
          this.bottom = bottom;
          this.move(0, 0);
        }
        break;
      }
      case "s":
        this.save();
        break;
      case "u":
        this.restore();
        break;
      case "h":
      case "l":
        if (numbers[0] === 4) this.inserts = final === "h";
        break;
      case "g":
        if (numbers[0] === 3) this.stops.clear();
        else this.stops.delete(this.x);
        break;
      case "p":
        this.isOrigin = false;
        this.inserts = false;
        this.wraps = true;
        this.isVisible = true;
        this.style = PLAIN;
        this.top = 0;
        this.bottom = this.rows - 1;
        break;
    }
  }

  /** @param {number} mode @param {boolean} on */
  mode(mode, on) {
    switch (mode) {
      case 1:
        this.hasApplicationKeys = on;
        break;
      case 6:
        this.isOrigin = on;
        this.move(0, 0);
        break;
      case 7:
        this.wraps = on;
        break;
      case 25:
        this.isVisible = on;
        break;
      case 47:
      case 1047:
      case 1049:
        if (on && !this.other) {
          if (mode === 1049) this.save();
          this.other = this.lines;
          this.lines = this.blank(this.rows);
        } else if (!on && this.other) {
          this.lines = this.other;
          this.other = null;
          if (mode === 1049) this.restore();
        }
        this.top = 0;
        this.bottom = this.rows - 1;
        break;
      case 2004:
        this.hasBrackets = on;
        break;
    }
  }

  /** @param {number} how */
  eraseScreen(how) {
    if (how === 3) {
      this.history = [];
      return;
    }
    if (how === 0) this.eraseLine(this.y, 0);
    if (how === 1) this.eraseLine(this.y, 1);
    const from = how === 0 ? this.y + 1 : 0;
    const to = how === 1 ? this.y : this.rows;
    for (let at = from; at < to; at += 1) this.lines[at] = this.line();
  }

  /** @param {number} y @param {number} how */
  eraseLine(y, how) {
    const fresh = this.line();
    const from = how === 0 ? this.x : 0;
    const to = how === 1 ? this.x + 1 : this.columns;
    for (let at = from; at < to; at += 1) this.lines[y][at] = fresh[at];
    this.isAtEdge = false;
  }

  /** @param {number[]} codes */
  paint(codes) {
    let style = { ...this.style };
    for (let at = 0; at < codes.length; at += 1) {
      const code = codes[at] || 0;
      if (code === 0) style = { ...PLAIN };
      else if (code === 1) style.bold = true;
      else if (code === 2) style.dim = true;
      else if (code === 3) style.italic = true;
      else if (code === 4 || code === 21) style.underline = true;
      else if (code === 7) style.inverse = true;
      else if (code === 8) style.hidden = true;
      else if (code === 9) style.strike = true;
      else if (code === 22) style.bold = style.dim = false;
      else if (code === 23) style.italic = false;
      else if (code === 24) style.underline = false;
      else if (code === 27) style.inverse = false;
      else if (code === 28) style.hidden = false;
      else if (code === 29) style.strike = false;
      else if (code >= 30 && code <= 37) style.fg = code - 30;
      else if (code >= 40 && code <= 47) style.bg = code - 40;
      else if (code >= 90 && code <= 97) style.fg = code - 82;
      else if (code >= 100 && code <= 107) style.bg = code - 92;
      else if (code === 39) style.fg = -1;
      else if (code === 49) style.bg = -1;
      else if (code === 38 || code === 48) {
        const name = code === 38 ? "fg" : "bg";
        if (codes[at + 1] === 5) {
          style[name] = Math.min(255, codes[at + 2] || 0);
          at += 2;
        } else if (codes[at + 1] === 2) {
          const parts = codes.slice(at + 2, at + 5).map((part) => Math.min(255, part || 0));
          style[name] = `rgb(${parts.join(" ")})`;
          at += 4;
        }
      }
    }
    this.style = style;
  }

  /** The lines as plain text, for tests and for copying. */
  text() {
    return this.lines.map((line) => line.map((cell) => cell.text).join("").trimEnd()).join("\n").trimEnd();
  }
}

/** The colour of a number from 0 to 255. @param {number | string} colour */
export function css(colour) {
  if (typeof colour === "string") return colour;
  if (colour < 16) return `var(--ansi-${colour})`;
  if (colour >= 232) {
    const grey = 8 + (colour - 232) * 10;
    return `rgb(${grey} ${grey} ${grey})`;
  }
  const part = (/** @type {number} */ step) => (step === 0 ? 0 : 55 + step * 40);
  const at = colour - 16;
  return `rgb(${part(Math.floor(at / 36))} ${part(Math.floor(at / 6) % 6)} ${part(at % 6)})`;
}
